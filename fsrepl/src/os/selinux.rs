//! SELinux labels and domains, through the kernel's interfaces.

use super::sys::{self, Sys};
use rustix::fd::AsFd;
use std::ffi::CStr;
use std::io::Write;
use std::process::{Command, Output};
use std::sync::LazyLock;
use std::{fmt, fs, io};

/// The extended attribute that stores a label.
pub const ATTRIBUTE: &CStr = c"security.selinux";

/// The label that the policy shows for a file without one, or `None` if no policy is loaded.
static UNLABELED: LazyLock<Option<Label>> =
    LazyLock::new(|| Label::parse(&fs::read("/sys/fs/selinux/initial_contexts/file").ok()?));

/// A security context of the form `USER:ROLE:TYPE[:LEVEL]`. It contains no quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label(String);

impl Label {
    fn parse(value: &[u8]) -> Option<Label> {
        let text = str::from_utf8(value.strip_suffix(b"\0").unwrap_or(value)).ok()?;
        let is_plain = text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'"');
        (is_plain && text.split(':').count() >= 3).then(|| Label(text.into()))
    }

    /// Returns the label of `object`, or `None` if SELinux is disabled or the label is unreadable.
    pub fn read(object: impl AsFd) -> Option<Label> {
        UNLABELED.as_ref()?;
        let mut value = [0; 4096];
        let length = sys::get_xattr(object.as_fd(), ATTRIBUTE, &mut value).ok()?;
        Label::parse(&value[..length])
    }

    /// Returns the type and the level, which decide who may access a file. The user only shows who
    /// has created it.
    pub fn type_and_level(&self) -> &str {
        self.0.splitn(3, ':').last().unwrap_or_default()
    }

    /// Sets the label of `object`.
    pub fn apply_to(&self, object: impl AsFd) -> Sys<()> {
        sys::set_xattr(object.as_fd(), ATTRIBUTE, format!("{self}\0").as_bytes(), 0)
    }

    /// Sets the label of `object` if it has none.
    pub fn apply_if_unlabeled(&self, object: impl AsFd) -> Sys<()> {
        if Label::read(&object) == *UNLABELED {
            self.apply_to(object)?;
        }
        Ok(())
    }
}

impl fmt::Display for Label {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Like [`Command::output`], but the program stays in this process's domain, as with setexeccon(3).
/// A policy's domains for `mkfs` and `mount` may not use the descriptors that they receive from us.
pub fn run_in_own_domain(command: &mut Command) -> io::Result<Output> {
    // If the policy forbids this, the program may still succeed in its usual domain.
    let is_set = UNLABELED.is_some()
        && fs::read("/proc/thread-self/attr/current")
            .and_then(|domain| set_exec_domain(&domain))
            .is_ok();
    let output = command.output();
    if is_set {
        set_exec_domain(b"\n")?;
    }
    output
}

/// Sets the domain of the programs that this thread starts. A newline restores the policy's choice.
fn set_exec_domain(domain: &[u8]) -> io::Result<()> {
    // `fs::write` would pass `O_CREAT`, for which the policy logs a denial.
    fs::File::options()
        .write(true)
        .open("/proc/thread-self/attr/exec")?
        .write_all(domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_cannot_inject_mount_options() {
        for value in [
            "",
            "\0",
            "unlabeled\0",
            "u:r:t\",suid,x=\"",
            "u:r:t\0x",
            "u:r:t\n",
        ] {
            assert_eq!(Label::parse(value.as_bytes()), None, "{value:?}");
        }
    }

    #[test]
    fn level_keeps_its_categories() {
        let label = Label::parse(b"system_u:object_r:svirt_image_t:s0:c1,c2\0").unwrap();
        assert_eq!(label.type_and_level(), "svirt_image_t:s0:c1,c2");
        assert_eq!(
            label.to_string(),
            "system_u:object_r:svirt_image_t:s0:c1,c2"
        );
    }
}
