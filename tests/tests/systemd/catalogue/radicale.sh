# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# A calendar server.
arguments=radicale
set_up() {
    printf '[server]\nhosts = 0.0.0.0:5232\n[auth]\ntype = none\n[rights]\ntype = authenticated\n' > /etc/radicale/config
    chown radicale: /var/lib/radicale/collections
    systemctl enable --now radicale
}
store() { curl -fsm10 -u alice:secret -X MKCALENDAR "$server:5232/alice/$1/"; }
list() { curl -fsm10 -u alice:secret -X PROPFIND -H 'Depth: 1' "$server:5232/alice/"; }
