//! The lines that a template adds to a file on each node at which its module starts. They are no
//! difference between the hosts.

use std::path::Path;

const ENDING: &[u8] = b"# understudy";
/// The exports of the `nfs` template, which only the serving node may have.
const EXPORTS: &str = "/etc/exports";
/// The login rules of PostgreSQL, whose order matters.
const LOGIN_RULES: &str = "pg_hba.conf";

pub fn split_lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

/// Returns true if a template maintains this line of the file at `path`.
pub fn is_added_line(path: &Path, line: &[u8]) -> bool {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.ends_with(ENDING) && (path == Path::new(EXPORTS) || path.ends_with(LOGIN_RULES))
}

/// Returns the content of `path` after `new`, from another node, has replaced `previous`.
pub fn merge(path: &Path, new: &[u8], previous: &[u8]) -> Vec<u8> {
    let is_added = |line: &&[u8]| is_added_line(path, line);
    if path.ends_with(LOGIN_RULES) && split_lines(new).any(|line| is_added(&line)) {
        return new.to_vec();
    }

    let mut merged = Vec::from_iter(split_lines(new).filter(|line| !is_added(line))).concat();
    let own = Vec::from_iter(split_lines(previous).filter(is_added)).concat();
    if !own.is_empty() && merged.last().is_some_and(|byte| *byte != b'\n') {
        merged.push(b'\n');
    }
    merged.extend(own);
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lines_of_templates_stay_with_their_node() {
        let marked = "a # understudy\nreject";
        for (path, new, expected) in [
            ("/etc/exports", marked, "reject\nb # understudy\n"),
            ("/etc/pg/pg_hba.conf", marked, marked),
            ("/etc/pg/pg_hba.conf", "c\n", "c\nb # understudy\n"),
            ("/etc/nftables.conf", marked, marked),
        ] {
            let merged = merge(Path::new(path), new.as_bytes(), b"b # understudy\nold\n");
            assert_eq!(String::from_utf8(merged).unwrap(), expected, "{path}");
        }
    }
}
