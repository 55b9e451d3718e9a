//! Fault injection for tests, controlled by environment variables and active only in debug builds.

use std::sync::OnceLock;

/// Returns the value of the environment variable `variable`. Release builds always return `None`.
#[inline]
pub fn read_test_variable(variable: &str) -> Option<String> {
    if cfg!(debug_assertions) {
        std::env::var(variable).ok()
    } else {
        None
    }
}

/// Returns the only protocol version to advertise, if `UNDERSTUDY_TEST_PROTOCOL_VERSION=N` is set.
pub(crate) fn protocol_version_override() -> Option<u16> {
    static VERSION: OnceLock<Option<u16>> = OnceLock::new();
    *VERSION.get_or_init(|| {
        let version: u16 = read_test_variable("UNDERSTUDY_TEST_PROTOCOL_VERSION")?
            .parse()
            .ok()?;
        tracing::warn!(version, "fault injection: protocol version overridden");
        Some(version)
    })
}
