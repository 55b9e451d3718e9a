# shellcheck shell=sh
# server: tryton-server tryton-modules-party postgresql python3-psycopg2
# client: curl jq

set_up_server() {
    su - postgres -c 'createuser tryton && createdb --encoding=UTF8 --template=template0 --owner=tryton tryton'
    cat > /etc/tryton/trytond.conf << 'END'
[database]
uri = postgresql://
path = /var/lib/tryton

[web]
listen = 0.0.0.0:8000
END
    chown root:tryton /etc/tryton/trytond.conf
    chmod 640 /etc/tryton/trytond.conf

    echo long-secret-42 > /tmp/password
    TRYTONPASSFILE=/tmp/password runuser -u tryton -- trytond-admin -c /etc/tryton/trytond.conf \
        -d tryton --email admin@example.test --update party --activate-dependencies
    rm /tmp/password

    systemctl enable tryton-server tryton-server-cron@tryton
    systemctl restart tryton-server tryton-server-cron@tryton
}

set_up_client() {
    :
}

# Calls the JSON-RPC method $1 with the parameters $2. Fails unless the result passes the filter $3.
call() {
    curl -fsS --max-time 20 -u admin:long-secret-42 -H 'Content-Type: application/json' \
        -d "{\"id\": 1, \"method\": \"$1\", \"params\": $2}" "http://$SERVER:8000/tryton/" |
        jq -en "input | debug | .result | $3"
}

write() {
    call model.party.party.create "[[{\"name\": \"item $1\"}], {}]" 'length == 1'
}

verify() {
    call model.party.party.search "[[[\"name\", \"=\", \"item $1\"]], 0, null, null, {}]" 'length > 0'
}
