# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# A KDC that runs as root, with a different master key on each node. Each item is a principal.
arguments='krb5-kdc krb5-admin-server'
answers='--directory /etc/krb5kdc'
set_up() {
    printf '[libdefaults]\ndefault_realm = SHOP.TEST\n' > /etc/krb5.conf
    sed -i 's/^ *[^ ]* *= {/SHOP.TEST = {/' /etc/krb5kdc/kdc.conf
    echo 'admin *' > /etc/krb5kdc/kadm5.acl
    kdb5_util create -s -P "secret of $(uname -n)"
    kadmin.local addprinc -pw secret admin
    systemctl enable --now krb5-kdc krb5-admin-server
}
as_client() {
    printf '[realms]\nSHOP.TEST = {\nkdc = %s\nadmin_server = %s\n}\n' "$server" "$server" > /run/client.conf
    KRB5_CONFIG=/run/client.conf:/etc/krb5.conf KRB5CCNAME=MEMORY: timeout 20 "$@"
}
store() { as_client kadmin -p admin -w secret addprinc -pw secret "$1"; }
list() {
    for item in first second third; do
        if echo secret | as_client kinit $item > /dev/null; then echo $item; fi
    done
}
