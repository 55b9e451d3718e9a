# Runs inside the root of a new system, where no link can lead to the node's files. It can be
# repeated. `prepare_root` sets the variables.
# shellcheck shell=sh
mkdir -p /boot

[ -n "$NAME" ] || [ -s /etc/hostname ] || NAME=$DEFAULT_NAME
[ -z "$NAME" ] || printf '%s\n' "$NAME" > /etc/hostname
name=$(sed -n '/^[^#]/{p;q;}' /etc/hostname)

# systemd-nspawn reads this file from outside, where a link would lead to the node's files.
identity=$(grep -sx '[0-9a-f]\{32\}' /etc/machine-id) || identity=$MACHINE_ID
rm -f /etc/machine-id
printf '%s\n' "$identity" > /etc/machine-id
chmod 444 /etc/machine-id

# The former address of the server is that of only one node.
[ -s /etc/hosts ] || printf '127.0.0.1 localhost\n::1 localhost\n' > /etc/hosts
for old_address in $NODE_ADDRESSES; do
    pattern=$(printf %s "$old_address" | sed 's/\./\\./g')
    sed -i "s/^$pattern\([[:space:]]\)/$ADDRESS\1/" /etc/hosts
done
if ! sed 's/#.*//' /etc/hosts | tr -s ' \t' '\n' | grep -qxF -- "$name"; then
    printf '\n127.0.1.1 %s\n' "$name" >> /etc/hosts
fi

# These list the disks of another machine.
for table in /etc/crypttab /etc/fstab; do
    if grep -qs '^[^#]' "$table"; then
        mv -f "$table" "$table.before-understudy"
        : > "$table"
    fi
done
