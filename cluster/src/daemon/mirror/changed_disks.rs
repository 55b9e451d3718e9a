//! Describes the directories whose disk was replaced or restored, for the status.

use fsrepl::engine::options::DirectoryOptions;
use fsrepl_types::identity::{Member, MemberState};

/// Returns a clause for each of `directories` whose disk makes the replica inconsistent.
pub(super) fn describe_changed_disks(
    members: &[Member],
    directories: &[DirectoryOptions],
) -> Vec<String> {
    let describe = |directory: &DirectoryOptions| {
        let member = members
            .iter()
            .find(|member| member.name == directory.name)?;
        let path = directory.path.display();
        match member.state {
            MemberState::Replaced => Some(format!("the disk of {path} was replaced")),
            MemberState::RolledBack => Some(format!(
                "{path} is older than the other directories, as after a restore from an image"
            )),
            MemberState::Current | MemberState::Added | MemberState::Receiving => None,
        }
    };
    directories.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_and_restored_directories_are_named() {
        let states = [
            ("data", MemberState::Current),
            ("wal", MemberState::Replaced),
            ("log", MemberState::RolledBack),
        ];
        let members = states.map(|(name, state)| Member {
            state,
            ..Member::added(name)
        });
        let directories = states.map(|(name, _)| DirectoryOptions {
            name: name.to_owned(),
            path: format!("/srv/{name}").into(),
            exclude: Vec::new(),
            volume: None,
        });
        let clauses = describe_changed_disks(&members, &directories);
        assert_eq!(clauses.len(), 2, "{clauses:?}");
        assert_eq!(clauses[0], "the disk of /srv/wal was replaced");
        assert!(clauses[1].starts_with("/srv/log is older"), "{clauses:?}");
    }
}
