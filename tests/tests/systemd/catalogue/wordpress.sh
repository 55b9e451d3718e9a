# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# A database, PHP, a web server and a timer. Each item is a file in the media library.
arguments='mariadb php8.2-fpm nginx wordpress-cron.timer --name wordpress'
answers='--directory /var/lib/wordpress/wp-content'
set_up() {
    cat > /etc/nginx/sites-enabled/default << 'END'
server {
    listen 80;
    root /usr/share/wordpress;
    index index.php;
    location /wp-content { alias /var/lib/wordpress/wp-content; }
    location ~ \.php$ { include snippets/fastcgi-php.conf; fastcgi_pass unix:/run/php/php8.2-fpm.sock; }
}
END
    cat > /etc/wordpress/config-default.php << 'END'
<?php
define('DB_NAME', 'blog'); define('DB_USER', 'blog'); define('DB_PASSWORD', 'secret');
define('WP_CONTENT_DIR', '/var/lib/wordpress/wp-content');
define('WP_HTTP_BLOCK_EXTERNAL', true); define('DISABLE_WP_CRON', true);
END
    cd /etc/systemd/system || exit
    printf '[Service]\nType=oneshot\nExecStart=curl -fsm20 localhost/wp-cron.php\n' > wordpress-cron.service
    printf '[Timer]\nOnCalendar=minutely\n[Install]\nWantedBy=timers.target\n' > wordpress-cron.timer
    systemctl daemon-reload
    systemctl enable --now mariadb php8.2-fpm nginx wordpress-cron.timer
    [ "$(uname -n)" = node1 ] || return 0
    mariadb -e "CREATE DATABASE blog; GRANT ALL ON blog.* TO blog@localhost IDENTIFIED BY 'secret'"
    curl -fsm120 'localhost/wp-admin/install.php?step=2' \
        -d 'weblog_title=Shop&user_name=admin&admin_password=secret&admin_password2=secret&pw_weak=1&admin_email=a@example.test' |
        grep Success
}
call() {
    method=$1
    shift
    parameters=$(printf '<param><value>%s</value></param>' 1 admin secret "$@")
    curl -fsm30 "$server/xmlrpc.php" -d "<methodCall><methodName>$method</methodName><params>$parameters</params></methodCall>"
}
member() { echo "<member><name>$1</name><value>$2</value></member>"; }
store() {
    call wp.uploadFile "<struct>$(member name "$1.txt" && member type text/plain &&
        member bits "<base64>$(echo "$1" | base64)</base64>")</struct>" | grep attachment_id
}
list() {
    call wp.getMediaLibrary | grep -o '/wp-content/uploads/[^<]*' | sort -u | while read -r path; do
        curl -fsm10 "$server$path"
    done
}
