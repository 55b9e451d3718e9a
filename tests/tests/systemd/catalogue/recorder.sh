# shellcheck shell=sh disable=SC2034,SC2154 # catalogue.rs reads the variables, and sets $server
# ffmpeg records a camera, and exits whenever that is switched off. The unit has a dynamic user, and
# requires a slow one-shot service.
arguments=recorder
set_up() {
    [ "$(uname -n)" != node1 ] || install_camera
    cd /etc/systemd/system || exit
    printf '[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=sleep 20\n' > recorder-prepare.service
    cat > recorder.service << 'END'
[Unit]
Requires=recorder-prepare.service
After=recorder-prepare.service
[Service]
DynamicUser=yes
StateDirectory=recorder
Restart=always
RestartSec=3
ExecStart=sh -c 'exec ffmpeg -v error -f nut -probesize 32 -i tcp://10.0.0.1:8554 -c copy -flush_packets 1 "$STATE_DIRECTORY/$$$$-$$(date +%%s).nut"'
[Install]
WantedBy=multi-user.target
END
    systemctl daemon-reload
    systemctl enable --now --no-block recorder
}
# A line on port 8555 sets the title of the camera's stream, or switches it off.
install_camera() {
    cat > /opt/camera << 'END'
while title=$(nc -dl 8555); do
    systemctl stop camera
    [ "$title" = off ] || systemd-run -u camera -p Restart=always -p StartLimitIntervalSec=0 --collect \
        ffmpeg -v error -re -f lavfi -i testsrc=r=2:s=64x48 -metadata:s:v "title=$title" -flush_packets 1 -f nut 'tcp://0.0.0.0:8554?listen'
done
END
    systemd-run sh /opt/camera
}
store() { echo "$1" | nc -N 10.0.0.1 8555; }
# Recordings are files on the server.
list_on_primary() { for file in /var/lib/recorder/*.nut; do ffprobe -v error -show_streams "$file" || :; done; }
is_durable() { list_on_primary | grep "$1" && sync /var/lib/recorder/*.nut; }
# systemd keeps restarting the recorder on this node while the camera is off.
administer() {
    before=$(systemctl show --value -p NRestarts recorder)
    store off
    timeout 60 sh -c "until [ \$(systemctl show --value -p NRestarts recorder) -gt $((before + 4)) ]; do sleep 1; done"
    understudy wait recorder --state PRIM --node node2
    store second
}
