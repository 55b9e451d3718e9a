# shellcheck shell=sh
# A container has no devtmpfs, in which the devices of volumes would appear.
echo 'c /dev/loop-control 0600 - - - 10:237' > /etc/tmpfiles.d/loop.conf
seq 0 4095 | sed 's,.*,b /dev/loop& 0600 - - - 7:&,' >> /etc/tmpfiles.d/loop.conf
