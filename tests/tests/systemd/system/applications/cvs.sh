# shellcheck shell=sh
# server: cvs xinetd
# client: cvs
# unflushed: CVS flushes the new RCS file, but not its directory after renaming it into place.

set_up_server() {
    adduser --system --group --home /srv/cvs cvs
    cvs -d /srv/cvs init
    mkdir /srv/cvs/project
    echo "alice:$(perl -e 'print crypt("secret", "ab")'):cvs" > /srv/cvs/CVSROOT/passwd
    chown -R cvs: /srv/cvs

    cat > /etc/xinetd.d/cvspserver << 'END'
service cvspserver
{
    type = UNLISTED
    port = 2401
    socket_type = stream
    protocol = tcp
    wait = no
    user = root
    server = /usr/bin/cvs
    server_args = -f --allow-root=/srv/cvs pserver
}
END
    systemctl restart xinetd
}

set_up_client() {
    touch ~/.cvspass
}

run_cvs() {
    timeout 20 cvs -Q -d ":pserver:alice:secret@$SERVER:/srv/cvs" "$@"
}

write() {
    cd "$(mktemp -d)" || return
    run_cvs checkout project
    cd project || return
    [ ! -e "item$1" ] || return 0

    echo "content $1" > "item$1"
    run_cvs add "item$1"
    run_cvs commit -m "Add item $1"
}

verify() {
    run_cvs checkout -p "project/item$1" | grep -x "content $1"
}
