# shellcheck shell=sh
# server: git
# client: git curl
# tool: gitea/bin/gitea
# unflushed: by default, Git flushes neither loose objects nor references
#
# Installed as its vendor describes. Each item is a repository, with a commit that is pushed
# through the system's SSH server.

set_up_server() {
    # All machines of the image have the same host keys, which would hide a change of the key.
    rm /etc/ssh/ssh_host_*
    ssh-keygen -A

    mv /gitea /usr/local/bin
    adduser --system --shell /bin/bash --group --disabled-password --home /home/git git
    install -d -o git -g git -m 750 /var/lib/gitea /var/lib/gitea/custom /var/lib/gitea/data \
        /var/lib/gitea/log
    install -d -g git -m 750 /etc/gitea
    install -g git -m 640 /dev/null /etc/gitea/app.ini
    cat > /etc/gitea/app.ini << END
RUN_USER = git
WORK_PATH = /var/lib/gitea
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
SECRET_KEY = $(gitea generate secret SECRET_KEY)
INTERNAL_TOKEN = $(gitea generate secret INTERNAL_TOKEN)
[oauth2]
JWT_SECRET = $(gitea generate secret JWT_SECRET)
END
    cat > /etc/systemd/system/gitea.service << 'END'
[Unit]
Description=Gitea
After=network.target
[Service]
User=git
Group=git
WorkingDirectory=/var/lib/gitea
Environment=USER=git HOME=/home/git GITEA_WORK_DIR=/var/lib/gitea
ExecStart=/usr/local/bin/gitea web --config /etc/gitea/app.ini
Restart=always
RestartSec=2s
[Install]
WantedBy=multi-user.target
END
    systemctl enable --now gitea
    wait_for_gitea
    runuser -u git -- gitea -c /etc/gitea/app.ini admin user create --username alice \
        --password alice-secret --email alice@example.test --must-change-password=false
}

set_up_client() {
    git config --global user.name Alice
    git config --global user.email alice@example.test
    git config --global core.sshCommand 'ssh -o BatchMode=yes -o HostKeyAlias=gitea -o ConnectTimeout=5'
    ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519

    wait_for_gitea
    ssh-keyscan "$SERVER" | sed 's/^[^ ]*/gitea/' > /root/.ssh/known_hosts
    call_api user/keys --json "{\"title\": \"client\", \"key\": \"$(cat /root/.ssh/id_ed25519.pub)\"}"
}

wait_for_gitea() { curl -fs --retry 90 --retry-delay 1 --retry-all-errors "$SERVER:3000/api/healthz"; }

call_api() {
    path=$1
    shift
    curl -fsSm20 -u alice:alice-secret "$SERVER:3000/api/v1/$path" "$@"
}

write() {
    call_api "repos/alice/item-$1" || call_api user/repos --json "{\"name\": \"item-$1\", \"private\": true}"

    cd "$(mktemp -d)" || exit
    git init -q -b main
    echo "content $1" > item
    git add item
    git commit -qm "Add item $1"
    timeout 30 git push --force "git@$SERVER:alice/item-$1.git" main
}

verify() {
    call_api "repos/alice/item-$1/raw/item" | grep -x "content $1"

    clone=$(mktemp -d)
    timeout 30 git clone -q "git@$SERVER:alice/item-$1.git" "$clone"
    grep -x "content $1" "$clone/item"
}
