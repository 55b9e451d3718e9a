# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Debian's configuration keeps the data in /tmp/zookeeper, which every boot empties.
arguments=zookeeper
misplaced_data=/tmp/zookeeper
set_up() {
    systemctl enable zookeeper
    systemctl start zookeeper
}
move_data() {
    systemctl stop zookeeper
    [ ! -d /tmp/zookeeper ] || mv /tmp/zookeeper /var/lib/zookeeper/data
    sed -i 's,^dataDir=.*,dataDir=/var/lib/zookeeper/data,' /etc/zookeeper/conf/zoo.cfg
    systemctl start zookeeper
    timeout 90 sh -c 'until nc -z 127.0.0.1 2181; do sleep 0.5; done'
}
run() { timeout 60 /usr/share/zookeeper/bin/zkCli.sh -server "$server" "$@"; }
store() { run create "/$1"; }
list() { run ls / | grep '^\['; }
