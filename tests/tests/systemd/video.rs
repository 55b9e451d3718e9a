//! Executes every code block of "Recording video" in `docs/examples.md`, with an RTSP camera on a
//! third machine.

use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const PAGE: &str = include_str!("../../../docs/examples.md");

const START_CAMERA: &str = r#"systemd-run --collect --unit camera python3 -c '
from gi.repository import GLib, Gst, GstRtspServer
Gst.init(None)
stream = GstRtspServer.RTSPMediaFactory()
stream.set_launch("videotestsrc is-live=true ! video/x-raw,width=64,height=48,framerate=10/1"
    " ! x264enc tune=zerolatency key-int-max=10 ! rtph264pay name=pay0")
server = GstRtspServer.RTSPServer()
server.get_mount_points().add_factory("/door", stream)
server.attach(None)
GLib.MainLoop().run()'"#;

/// Returns the section's code blocks as scripts that ask no questions.
fn read_scripts() -> Vec<String> {
    let mut sections = PAGE.split("\n## ");
    let section = sections
        .find(|section| section.starts_with("Recording video\n"))
        .expect("the section exists");

    let blocks = section.split("```").skip(1).step_by(2);
    let to_script = |block: &str| {
        let lines = block.lines().skip(1).map(|line| match line.trim_start() {
            line if line.starts_with("understudy ") => format!("{line} --yes\n"),
            line => format!("{line}\n"),
        });
        format!("set -e\n{}", String::from_iter(lines))
    };
    blocks.map(to_script).collect()
}

/// Waits until the running recorder has written ten decodable frames, and returns their file.
fn wait_for_recording(node: &Machine) -> String {
    node.wait_for_shell_command(
        r#"file=$(readlink /proc/$(pidof ffmpeg)/fd/* | grep '\.ts$') &&
        [ $(ffprobe -v quiet -show_frames $file | grep -c media_type=video) -ge 10 ] &&
        printf %s $file"#,
    )
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let scripts = read_scripts();
    let [set_up @ .., start, protect, add_check] = &scripts[..] else {
        panic!("the section has too few code blocks");
    };
    let mut pair = Pair::set_up_without_module(lab, image);
    let camera = pair.boot_machine(lab, 2);
    camera.run_shell_command(START_CAMERA);
    for node in &pair.nodes {
        node.run_shell_command(&set_up.concat());
    }
    let one = &pair.nodes[0];
    one.run_shell_command(start);
    let oldest = wait_for_recording(one);
    eprintln!("{}", one.run_shell_command(protect));
    eprintln!("{}", one.run_shell_command(add_check));
    let index = pair.wait_for_in_sync_primary();
    let primary = &pair.nodes[index];
    primary.wait_for_shell_command("understudy status --check");

    camera.run_shell_command("systemctl stop camera");
    primary.wait_for_shell_command("understudy status --check | grep 'WARNING.*door'");
    camera.run_shell_command(START_CAMERA);
    let unfinished = wait_for_recording(primary);
    primary.wait_for_shell_command("understudy status --check");
    pair.wait_in_sync(index);

    // A stopped process has no write in progress, so all of the file has been acknowledged.
    primary.wait_for_shell_command("kill -STOP $(pidof ffmpeg) && ps -o s= -C ffmpeg | grep T");
    let checksum = format!("cksum {oldest} {unfinished}");
    let expected = primary.run_shell_command(&checksum);
    pair.nodes[index].cut_power();
    let survivor = &pair.nodes[1 - index];
    assert_ne!(wait_for_recording(survivor), unfinished);
    assert_eq!(survivor.run_shell_command(&checksum), expected);

    survivor.wait_for_shell_command("systemctl is-active recorder-expire.timer");
    survivor.run_shell_command(&format!(
        "touch -d '169 hours ago' {oldest} && touch -d '167 hours ago' {unfinished} &&
        systemctl start recorder-expire && [ ! -e {oldest} ] && [ -e {unfinished} ]"
    ));
}
