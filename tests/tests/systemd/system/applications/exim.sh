# shellcheck shell=sh
# server: exim4 dovecot-imapd
# client: swaks curl
#
# Each item is a message that Exim delivers to /var/mail/alice. She reads it over IMAP.

preconfigure() {
    debconf-set-selections << 'END'
exim4-config exim4/dc_eximconfig_configtype select internet site; mail is sent and received directly using SMTP
exim4-config exim4/mailname string example.test
exim4-config exim4/dc_other_hostnames string example.test
exim4-config exim4/dc_local_interfaces string 0.0.0.0
END
}

set_up_server() {
    adduser --disabled-password --comment Alice alice
    echo alice:alice-secret | chpasswd
}

set_up_client() { :; }

write() {
    swaks --server "$SERVER" --timeout 10 --helo client.example.test \
        --from bob@example.test --to alice@example.test --header "Subject: item-$1"
}

verify() {
    # The package's certificate is self-signed.
    curl -sSm10 --insecure -u alice:alice-secret "imaps://$SERVER/INBOX?SUBJECT%20item-$1" |
        grep 'SEARCH [0-9]'
}
