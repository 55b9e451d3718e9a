# shellcheck shell=sh
# server: krb5-kdc krb5-admin-server
# client: krb5-user
#
# A KDC with its administration server. Each item is a principal.

preconfigure() {
    debconf-set-selections << 'END'
krb5-config krb5-config/default_realm string EXAMPLE.TEST
krb5-config krb5-config/add_servers boolean true
krb5-config krb5-config/kerberos_servers string localhost
krb5-config krb5-config/admin_server string localhost
END
}

set_up_server() {
    printf 'master-secret\nmaster-secret\n' | krb5_newrealm
    echo '*/admin *' >> /etc/krb5kdc/kadm5.acl
    kadmin.local addprinc -pw admin-secret alice/admin
    systemctl restart krb5-kdc krb5-admin-server
}

set_up_client() { :; }

run_client() {
    cat > /etc/krb5.conf << END
[libdefaults]
    default_realm = EXAMPLE.TEST
[realms]
    EXAMPLE.TEST = {
        kdc = $SERVER
        admin_server = $SERVER
    }
END
    timeout 10 "$@"
}

administer() { run_client kadmin -p alice/admin -w admin-secret "$@"; }

write() {
    administer getprinc "user$1" || administer addprinc -pw "secret-$1" "user$1"
}

verify() {
    echo "secret-$1" | run_client kinit "user$1"
    klist | grep -F "Default principal: user$1@EXAMPLE.TEST"
}
