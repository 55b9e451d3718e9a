# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# The template's own edit of pg_hba.conf must cause no warning.
arguments='postgresql --set clients=10.0.0.0/24'
needed_file=/etc/ssl/private/ssl-cert-snakeoil.key
set_up() {
    pg_conftool 15 main set listen_addresses '*'
    systemctl enable --now postgresql
}
run() { psql -XAt -h "$server" -U postgres -c "$1"; }
store() { run "CREATE TABLE IF NOT EXISTS orders (name TEXT); INSERT INTO orders VALUES ('$1')"; }
list() { run 'SELECT name FROM orders'; }
