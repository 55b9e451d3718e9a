# The Samba and NFS scripts both include server.sh. This selects the right one by script name.
# shellcheck shell=sh disable=SC1090,SC2154
part=${0##*/}
. "$here/${part%%-*}-server.sh"
