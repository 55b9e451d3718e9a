# shellcheck shell=sh
# server: gitolite3
# client: git
# unflushed: By default, Git flushes neither loose objects nor references.

# alice administers gitolite. Her key is made on the server, because the client is set up later.
preconfigure() {
    adduser --disabled-password --gecos Alice alice
    echo alice:secret | chpasswd
    su - alice -c "ssh-keygen -q -t ed25519 -N '' -f gitolite"
    echo 'gitolite3 gitolite3/adminkey string /home/alice/gitolite.pub' | debconf-set-selections
}

set_up_server() {
    su - gitolite3 -c 'gitolite list-repos' | grep -x testing
}

set_up_client() {
    git config --global user.name Alice
    git config --global user.email alice@example.test

    # With the alias, every address must present the host key of the first connection.
    mkdir -p ~/.ssh
    printf '%s\n' 'HostKeyAlias server' 'StrictHostKeyChecking yes' 'ConnectTimeout 5' > ~/.ssh/config
    printf '#!/bin/sh\necho secret\n' > ~/askpass
    chmod +x ~/askpass
    SSH_ASKPASS=~/askpass SSH_ASKPASS_REQUIRE=force scp -o StrictHostKeyChecking=accept-new \
        -o ConnectionAttempts=10 "alice@$SERVER:gitolite" ~/.ssh/id_ed25519
    echo 'BatchMode yes' >> ~/.ssh/config
}

clone() {
    cd "$(mktemp -d)" || return
    timeout 20 git clone -q "gitolite3@$SERVER:$1" .
}

# An item is a repository, which the hook of gitolite-admin creates, with one commit.
write() {
    clone gitolite-admin
    if ! grep -qx "repo item$1" conf/gitolite.conf; then
        printf 'repo item%s\n    RW+ = admin\n' "$1" >> conf/gitolite.conf
        git commit -qam "Add item $1"
        timeout 20 git push -q
    fi

    clone "item$1"
    [ ! -e item ] || return 0
    echo "content $1" > item
    git add item
    git commit -qm "Add item $1"
    timeout 20 git push -q origin HEAD
}

verify() {
    clone "item$1"
    grep -x "content $1" item
}
