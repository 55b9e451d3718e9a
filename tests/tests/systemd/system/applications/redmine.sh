# shellcheck shell=sh
# server: redmine redmine-mysql dbconfig-mysql mariadb-server apache2 libapache2-mod-passenger
# client: curl jq
#
# Apache with Passenger, and MariaDB with the password that dbconfig-common generates. Each item is
# an issue. The project also has a file, which Redmine stores outside the database.

preconfigure() {
    # The database must run before Redmine's package creates its tables.
    DEBIAN_FRONTEND=noninteractive find /packages -name '*.deb' ! -name 'redmine*' \
        -exec apt-get install -yq --no-install-recommends {} +
}

set_up_server() {
    cp /usr/share/doc/redmine/examples/apache2-passenger-host.conf /etc/apache2/sites-available/redmine.conf
    a2enmod passenger
    a2dissite 000-default
    a2ensite redmine
    systemctl restart apache2

    # What the administrator does in the browser after the first login.
    cd /usr/share/redmine || exit
    runuser -u www-data -- env RAILS_ENV=production REDMINE_INSTANCE=default ruby bin/rails runner '
        User.find_by_login("admin").update!(password: "admin-secret", must_change_passwd: false)
        Setting.rest_api_enabled = "1"'
}

set_up_client() {
    curl -fsS -o /dev/null --retry 60 --retry-delay 1 --retry-all-errors "$SERVER/login"
    call_api projects.json --json '{"project": {"name": "Shop", "identifier": "shop"}}'

    upload=$(call_api 'uploads.json?filename=manual.txt' -H 'Content-Type: application/octet-stream' -d 'the manual')
    call_api projects/shop/files.json --json "$(echo "$upload" | jq '{file: {token: .upload.token}}')"
}

call_api() {
    path=$1
    shift
    curl -fsSm40 -u admin:admin-secret "$SERVER/$path" "$@"
}

write() {
    call_api issues.json --json "{\"issue\": {\"project_id\": \"shop\", \"subject\": \"item-$1\"}}"
}

verify() {
    call_api projects/shop/issues.json | jq -r '.issues[].subject' | grep -x "item-$1"
    call_api attachments/download/1/manual.txt | grep -x 'the manual'
}
