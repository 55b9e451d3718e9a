# shellcheck shell=sh
# server: fossil
# client: fossil

set_up_server() {
    adduser --disabled-password --gecos Fossil fossil
    su - fossil -c 'set -e
        fossil init --admin-user alice project.fossil
        fossil user password alice secret -R project.fossil
        fossil rebuild --wal project.fossil'

    cat > /etc/systemd/system/fossil.service << 'END'
[Unit]
Description=Fossil server
After=network.target

[Service]
User=fossil
WorkingDirectory=/home/fossil
ExecStart=/usr/bin/fossil server --port 8080 project.fossil
Restart=always

[Install]
WantedBy=multi-user.target
END
    systemctl enable --now fossil
}

set_up_client() {
    fossil version
}

# Changes into a checkout of a new clone, so that nothing comes from an earlier one.
clone() {
    export USER=alice
    cd "$(mktemp -d)" || return
    timeout 20 fossil clone --save-http-password "http://alice:secret@$SERVER:8080/" clone.fossil
    mkdir checkout
    cd checkout || return
    fossil open --nosync ../clone.fossil
}

write() {
    clone
    [ ! -e "item$1" ] || return 0

    echo "content $1" > "item$1"
    fossil add "item$1"
    fossil commit --nosync -m "Add item $1"
    timeout 20 fossil push
}

verify() {
    clone
    grep -x "content $1" "item$1"
}
