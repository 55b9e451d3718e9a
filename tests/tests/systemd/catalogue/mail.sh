# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Postfix has chrooted helpers, and delivers to the mailboxes that Dovecot serves.
arguments='postfix dovecot --name mail'
answers='--directory /var/mail --directory /home'
set_up() {
    useradd -m -u 1500 alice
    # A random salt would give each node another hash, which is reported as drift.
    usermod -p "$(openssl passwd -6 -salt example secret)" alice
    postconf -e mydestination=example.test myhostname=mail.example.test inet_protocols=ipv4
    echo 'disable_plaintext_auth = no' > /etc/dovecot/local.conf
    systemctl enable --now postfix dovecot
}
store() {
    printf 'Subject: %s\r\n\r\ntext\r\n' "$1" |
        curl -sSm10 "smtp://$server" --mail-from bob@example.test --mail-rcpt alice@example.test -T -
}
list() {
    for number in 1 2 3; do
        curl -sm10 -u alice:secret "imap://$server/INBOX;MAILINDEX=$number" || :
    done
}
