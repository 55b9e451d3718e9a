# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
arguments=postgresql
needed_file=/etc/ssl/private/ssl-cert-snakeoil.key
set_up() {
    pg_conftool 15 main set listen_addresses '*'
    systemctl enable --now postgresql
}
run() { psql -XAt -h "$server" -U postgres -c "$1"; }
store() { run "CREATE TABLE IF NOT EXISTS orders (name TEXT); INSERT INTO orders VALUES ('$1')"; }
list() { run 'SELECT name FROM orders'; }
