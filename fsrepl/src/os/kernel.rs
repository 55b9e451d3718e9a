//! The version of the running kernel, for behaviour that cannot be probed.

/// The first kernel in which a FUSE page is under writeback until the engine has replied. Earlier
/// ones copy it into a request, and can then drop it while that request is still queued.
pub const SYNCHRONOUS_WRITEBACK: KernelVersion = KernelVersion(6, 16);

/// A kernel's major and minor version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelVersion(pub u32, pub u32);

impl KernelVersion {
    /// Returns false if the running kernel is older than this version, or its version is unknown.
    pub fn is_reached(self) -> bool {
        let system = rustix::system::uname();
        KernelVersion::parse(&system.release().to_string_lossy())
            .is_some_and(|running| running >= self)
    }

    fn parse(release: &str) -> Option<KernelVersion> {
        let mut numbers = release.split(|character: char| !character.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(KernelVersion(major, minor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_of_distributions_are_parsed() {
        let parse = KernelVersion::parse;
        assert_eq!(parse("6.1.0-41-cloud-amd64"), Some(KernelVersion(6, 1)));
        assert_eq!(parse("6.18-rc1"), Some(KernelVersion(6, 18)));
        assert_eq!(parse("7"), None);
    }
}
