# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Installed by mosquitto.sh. Each item also changes an access rule, which slapd writes below /etc.
arguments=slapd
answers='--directory /var/lib/ldap'
has_other_ids=true
as_admin() { "$@" -x -H "ldap://$server" -w secret; }
set_up() {
    systemctl start slapd
    printf 'dn: olcDatabase={0}config,cn=config\nchangetype: modify\nreplace: olcRootPW\nolcRootPW: secret\n' |
        ldapmodify -QY EXTERNAL -H ldapi://
}
store() {
    printf 'dn: ou=%s,dc=shop,dc=test\nobjectClass: organizationalUnit\n' "$1" | as_admin ldapadd -D cn=admin,dc=shop,dc=test
    printf 'dn: olcDatabase={1}mdb,cn=config\nchangetype: modify\nadd: olcAccess\nolcAccess: {0}to dn.base="ou=%s,dc=shop,dc=test" by * none\n' \
        "$1" | as_admin ldapmodify -D cn=admin,cn=config
}
list() {
    ldapsearch -x -H "ldap://$server" -LLL -b dc=shop,dc=test | grep ou= && return 1
    as_admin ldapsearch -D cn=admin,dc=shop,dc=test -LLL -b dc=shop,dc=test
}
