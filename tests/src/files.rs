//! Test data for replication.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, chown, lchown, symlink};
use std::path::Path;
use std::process::Command;

/// Copies the tree `from` to the new directory `to`, preserving all attributes and holes.
pub fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir(to).expect("create the copy");
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(from.join("."))
        .arg(to)
        .status();
    assert!(copied.expect("run cp").success());
}

/// Fills `root` with one example of every file type and attribute that must be replicated.
pub fn create_varied_tree(root: &Path) {
    let write =
        |name: &str, content: &[u8]| fs::write(root.join(name), content).expect("write a file");
    fs::create_dir_all(root.join("deep/er")).expect("create directories");
    fs::create_dir(root.join("empty")).expect("create a directory");
    for name in [
        "plain",
        "deep/er/file",
        "xattr",
        "acl",
        "link-a",
        "name with blanks\nand a newline",
    ] {
        write(name, name.as_bytes());
    }
    fs::write(
        root.join(std::ffi::OsStr::from_bytes(b"not \xff utf-8")),
        "x",
    )
    .expect("write a file");
    write(&"n".repeat(255), b"long name");
    write("big", &patterned_bytes(1 << 20));
    fs::hard_link(root.join("link-a"), root.join("link-b")).expect("link");
    symlink("plain", root.join("symlink")).expect("link");
    create_sparse_file(&root.join("sparse"), 1 << 20);
    fs::set_permissions(root.join("acl"), PermissionsExt::from_mode(0o640)).expect("chmod");
    fs::set_permissions(root.join("big"), PermissionsExt::from_mode(0o4755)).expect("chmod");
    chown(root.join("deep"), Some(1234), Some(4321)).expect("chown");
    lchown(root.join("symlink"), Some(1234), Some(4321)).expect("chown");
    let path_of = |name: &str| root.join(name).into_os_string();
    run_checked("mkfifo", [path_of("fifo")]);
    run_checked(
        "mknod",
        [path_of("null"), "c".into(), "1".into(), "3".into()],
    );
    run_checked(
        "setfattr",
        [
            "-n".into(),
            "user.one".into(),
            "-v".into(),
            "1".into(),
            path_of("xattr"),
        ],
    );
    run_checked(
        "setfacl",
        ["-m".into(), "u:77:r,g:88:rw".into(), path_of("acl")],
    );
    run_checked(
        "setfacl",
        ["-d".into(), "-m".into(), "u:77:rwx".into(), path_of("deep")],
    );
}

/// Like [`create_varied_tree`], with attributes that a copy must apply in the right order.
pub fn create_tree_with_default_acls(root: &Path) {
    create_varied_tree(root);
    let script = "cd \"$0\"; setfacl -m d:u:7:rwx . deep; setfacl -m u:8:r fifo; chmod g+s deep
        ln deep/er/file deep/link; mkdir lost+found; touch lost+found/file
        setfattr -h -n trusted.key -v value symlink; chown 7:8 big; chmod 6755 big
        setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 big";
    run_checked(
        "sh",
        ["-ec".into(), script.into(), root.as_os_str().to_owned()],
    );
}

/// Creates a file of `size` bytes that has data only in its first 4 KiB and in its middle.
fn create_sparse_file(path: &Path, size: u64) {
    let file = fs::File::create(path).expect("create a file");
    file.set_len(size).expect("set the file size");
    file.write_all_at(&patterned_bytes(4096), 0).expect("write");
    file.write_all_at(&patterned_bytes(4096), size / 2)
        .expect("write");
}

/// Returns `size` bytes that differ from block to block.
pub fn patterned_bytes(size: usize) -> Vec<u8> {
    (0..size).map(|i| (i / 4096 + i % 251) as u8).collect()
}

fn run_checked(program: &str, args: impl IntoIterator<Item = std::ffi::OsString>) {
    let status = Command::new(program).args(args).status();
    assert!(
        status.is_ok_and(|s| s.success()),
        "{program} failed; run tests/setup to install the required packages"
    );
}

/// Inverts three bytes at `offset` and restores the modification time, as a failing disk would.
/// Returns the resulting content.
pub fn corrupt_file_preserving_mtime(path: &Path, offset: usize) -> Vec<u8> {
    let file = fs::File::options().write(true).open(path).expect("open");
    let time = file.metadata().and_then(|meta| meta.modified());
    let mut content = fs::read(path).expect("read");
    let damaged = &mut content[offset..offset + 3];
    damaged.iter_mut().for_each(|byte| *byte = !*byte);
    file.write_all_at(damaged, offset as u64).expect("write");
    file.set_modified(time.expect("stat")).expect("set mtime");
    content
}
