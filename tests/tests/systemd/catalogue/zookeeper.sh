# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Debian's configuration keeps the data in /tmp/zookeeper.
arguments=zookeeper
answers='--directory /tmp/zookeeper'
set_up() {
    systemctl enable zookeeper
    systemctl start zookeeper
}
run() { timeout 60 /usr/share/zookeeper/bin/zkCli.sh -server "$server" "$@"; }
store() { run create "/$1"; }
list() { run ls / | grep '^\['; }
