# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Zones are added at run time and updated dynamically. BIND keeps both in its "cache" directory.
arguments=named
answers='--local /etc/bind/rndc.key'
set_up() {
    cat > /etc/bind/named.conf.options << 'END'
options { directory "/var/cache/bind"; recursion no; dnssec-validation no; allow-new-zones yes; };
END
    # The installation generates a key on each node.
    rndc-confgen -a
    chown bind: /etc/bind/rndc.key
    systemctl enable --now named
    [ "$(uname -n)" = node1 ] || return 0
    printf '@ 60 SOA ns root 1 60 60 60 60\n@ NS ns\nns A 10.0.0.1\n' > /var/lib/bind/shop.zone
    rndc addzone shop.test '{ type primary; file "/var/lib/bind/shop.zone"; allow-update { any; }; };'
}
store() { printf 'server %s\nzone shop.test\nupdate add shop.test 60 TXT %s\nsend\n' "$server" "$1" | nsupdate -v; }
list() { dig +short +tcp "@$server" shop.test TXT; }
