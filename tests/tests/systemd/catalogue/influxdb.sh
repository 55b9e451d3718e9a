# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
arguments=influxdb
set_up() { systemctl enable --now influxdb; }
store() {
    curl -fsm10 "$server:8086/query" -d 'q=CREATE DATABASE shop'
    curl -fsm10 "$server:8086/write?db=shop" -d "orders name=\"$1\""
}
list() { curl -fsm10 -G "$server:8086/query" -d db=shop --data-urlencode 'q=SELECT * FROM orders'; }
