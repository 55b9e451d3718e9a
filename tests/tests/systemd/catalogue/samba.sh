# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
arguments='smbd --set directory=/srv/share'
set_up() {
    install -d -o nobody /srv/share
    printf '[share]\npath = /srv/share\nguest ok = yes\nread only = no\n' >> /etc/samba/smb.conf
    systemctl enable --now smbd
}
store() { smbclient -N "//$server/share" -c "put /etc/hostname $1"; }
list() { smbclient -N "//$server/share" -c ls; }
