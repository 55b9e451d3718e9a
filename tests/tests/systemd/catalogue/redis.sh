# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
arguments=redis-server
set_up() {
    printf '%s\n' 'bind 0.0.0.0' 'protected-mode no' 'appendonly yes' 'appendfsync always' >> /etc/redis/redis.conf
    systemctl enable --now redis-server
}
store() { redis-cli -e -h "$server" SADD orders "$1"; }
list() { redis-cli -e -h "$server" SMEMBERS orders; }
