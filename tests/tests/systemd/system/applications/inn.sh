# shellcheck shell=sh
# server: inn2
# client: python3
# unflushed: innd acknowledges an article without flushing the spool, the history or the overview.

# INN needs a fully qualified host name. This is the line that Debian's installer writes.
preconfigure() {
    echo "127.0.1.1 $(hostname).example.test $(hostname)" >> /etc/hosts
}

set_up_server() {
    cat >> /etc/news/readers.conf << 'END'

auth "lan" {
    hosts: "10.0.0.0/24"
    default: "<lan>"
}
access "lan" {
    users: "<lan>"
    newsgroups: "local.*"
    access: RP
}
END
    systemctl restart inn2
    ctlinnd newgroup local.items
}

set_up_client() {
    cat > /usr/local/bin/news << 'END'
#!/usr/bin/python3 -Wignore::DeprecationWarning
"""Usage: news SERVER [TEXT]. Posts the text, or prints the body of each article in the group."""
import nntplib
import sys

with nntplib.NNTP(sys.argv[1], readermode=True, timeout=10) as server:
    if len(sys.argv) > 2:
        headers = "From: alice@example.test\nNewsgroups: local.items\nSubject: An item\n"
        server.post(f"{headers}\n{sys.argv[2]}\n".encode())
    else:
        _, count, first, last, _ = server.group("local.items")
        for number, _ in server.over((first, last))[1] if count else []:
            print(b"\n".join(server.body(number)[1].lines).decode())
END
    chmod +x /usr/local/bin/news
}

write() {
    news "$SERVER" "content $1"
}

verify() {
    news "$SERVER" | grep -x "content $1"
}
