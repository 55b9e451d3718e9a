# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Short-lived processes deliver to mailboxes, which belong to the recipients.
arguments=exim4
answers='--directory /var/mail --local /var/lib/exim4 --local /home'
set_up() {
    dpkg --purge postfix
    printf 'exim4-config exim4/%s\n' 'dc_local_interfaces string 0.0.0.0' 'dc_other_hostnames string example.test' |
        debconf-set-selections
    dpkg -i /var/cache/catalogue/exim4-daemon-light/*.deb
    useradd -m -u 1500 alice
}
store() {
    printf 'Subject: %s\r\n\r\ntext\r\n' "$1" |
        curl -sSm30 "smtp://$server/client.test" --mail-from bob@example.test --mail-rcpt alice@example.test -T -
}
list_on_primary() { grep ^Subject: /var/mail/alice; }
# The item must have left the queue, which is replicated in any case.
is_durable() { list_on_primary | grep "$1"; }
