# shellcheck shell=sh
# server: freeradius sudo
# client: freeradius-utils sshpass
#
# Each item is a user, whom the administrator adds to the users file over SSH.

set_up_server() {
    cat >> /etc/freeradius/3.0/clients.conf << 'END'
client access-point {
    ipaddr = 10.0.0.3
    secret = shared-secret
}
END
    systemctl enable freeradius
    systemctl restart freeradius

    adduser --disabled-password --comment Alice alice
    adduser alice sudo
    echo alice:alice-secret | chpasswd
}

set_up_client() {
    ssh-keyscan 10.0.0.1 | sed 's/^[^ ]*/radius/' > /etc/ssh/ssh_known_hosts
}

# Runs the script on standard input as root. sudo reads the first line.
administer() {
    { echo alice-secret && cat; } | timeout 30 sshpass -p alice-secret \
        ssh -o HostKeyAlias=radius -o ConnectTimeout=5 "alice@$SERVER" sudo -S sh -e
}

send_request() { radclient -x -r 1 -t 3 "$SERVER" "$1" shared-secret; }

write() {
    # The file is flushed, as an editor would do.
    administer << END
users=/etc/freeradius/3.0/mods-config/files/authorize
grep -q '^user$1 ' \$users || echo 'user$1 Cleartext-Password := "secret-$1"' >> \$users
sync \$users
systemctl restart freeradius
END
}

verify() {
    echo "User-Name = user$1, User-Password = secret-$1, Message-Authenticator = 0" |
        send_request auth
    echo "User-Name = user$1, Acct-Status-Type = Start, Acct-Session-Id = $$" | send_request acct
}
