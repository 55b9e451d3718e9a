# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# A work queue with a write-ahead log.
arguments=beanstalkd
set_up() {
    printf '%s\n' BEANSTALKD_LISTEN_ADDR=0.0.0.0 'BEANSTALKD_EXTRA="-b /var/lib/beanstalkd -f 0"' >> /etc/default/beanstalkd
    mkdir -p /etc/systemd/system/beanstalkd.socket.d
    printf '[Socket]\nListenStream=\nListenStream=11300\n' > /etc/systemd/system/beanstalkd.socket.d/listen.conf
    systemctl daemon-reload
    systemctl enable --now beanstalkd
}
store() { printf 'use %s\r\nput 0 0 60 1\r\nx\r\nquit\r\n' "$1" | nc -w5 "$server" 11300 | grep INSERTED; }
list() { printf 'list-tubes\r\nquit\r\n' | nc -w5 "$server" 11300; }
