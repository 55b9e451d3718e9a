# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# Installed as its vendor describes. Each item is a repository and an SSH key, which Gitea writes to
# /home/git/.ssh for the system's SSH server.
arguments=gitea
answers='--directory /home/git'
set_up() {
    mv /gitea /usr/local/bin
    adduser --system --shell /bin/bash --group --disabled-password --home /home/git git
    install -d -o git -g git -m 750 /var/lib/gitea /var/lib/gitea/custom /var/lib/gitea/data /var/lib/gitea/log
    install -d -g git -m 750 /etc/gitea
    cat > /etc/gitea/app.ini << 'END'
RUN_USER = git
WORK_PATH = /var/lib/gitea
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
INTERNAL_TOKEN = internal-token-of-the-test
[oauth2]
ENABLED = false
JWT_SECRET = AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
END
    cat > /etc/systemd/system/gitea.service << 'END'
[Service]
User=git
WorkingDirectory=/var/lib/gitea
ExecStart=/usr/local/bin/gitea web --config /etc/gitea/app.ini
Restart=always
[Install]
WantedBy=multi-user.target
END
    systemctl enable --now gitea ssh
    curl -fs --retry 90 --retry-delay 1 --retry-connrefused localhost:3000/api/healthz
    [ "$(uname -n)" = node1 ] || return 0
    runuser -u git -- gitea -c /etc/gitea/app.ini admin user create --username alice \
        --password top-secret --email alice@example.test --must-change-password=false
}
post() { curl -fsSm30 -u alice:top-secret "$server:3000/api/v1/user/$1" --json "$2"; }
# The image's host keys serve as the client's keys, because both nodes have them.
find_key() {
    case $1 in first) type=rsa ;; second) type=ecdsa ;; third) type=ed25519 ;; esac
    echo "/etc/ssh/ssh_host_${type}_key"
}
store() {
    post repos "{\"name\": \"$1\", \"private\": true, \"auto_init\": true, \"default_branch\": \"$1\"}"
    post keys "{\"title\": \"$1\", \"key\": \"$(cat "$(find_key "$1").pub")\"}"
}
list() {
    for item in first second third; do
        GIT_SSH_COMMAND="ssh -o BatchMode=yes -o StrictHostKeyChecking=no -i $(find_key $item)" \
            timeout 30 git ls-remote "git@$server:alice/$item" || :
    done
}
# By default, Git does not flush loose objects and references.
is_durable() { find /home/git/.ssh /var/lib/gitea/data/gitea-repositories -exec sync {} +; }
