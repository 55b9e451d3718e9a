# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# A PHP service that shares the account www-data with an unrelated nginx. The name of one of its
# files happens to contain the name of the node.
arguments=shop
set_up() {
    mkdir /opt/shop
    cat > /opt/shop/index.php << 'END'
<?php
$orders = fopen('/var/lib/shop/orders', 'a');
fwrite($orders, file_get_contents('php://input'));
fsync($orders);
readfile('/var/lib/shop/orders');
END
    cat > /etc/systemd/system/shop.service << 'END'
[Service]
User=www-data
StateDirectory=shop
ExecStart=php -S 0.0.0.0:8000 -t /opt/shop
[Install]
WantedBy=multi-user.target
END
    install -d -o www-data -g www-data /var/lib/shop /var/www/uploads
    echo 'server { listen 80; root /var/www/uploads; dav_methods PUT; }' > /etc/nginx/sites-enabled/default
    systemctl enable --now shop nginx
    check_bystander
    [ "$(uname -n)" != node1 ] || runuser -u www-data -- tar -C /opt -cf /var/lib/shop/backup-node1.tar shop
}
store() { curl -fsm10 "$server:8000" -d "$1," | grep "$1"; }
list() { curl -fsm10 "$server:8000"; }
administer() { [ "$(understudy exec shop -- uname -n)" = node2 ]; }
# nginx buffers the upload in /var/lib/nginx.
check_bystander() { curl -fsSm30 -T /bin/sh localhost/upload; }
