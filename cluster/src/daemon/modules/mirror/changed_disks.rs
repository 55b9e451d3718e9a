//! Describes the directories that are new, or whose disk was replaced or restored, for the status.

use fsrepl::engine::options::DirectoryOptions;
use fsrepl_types::identity::{Identity, MemberState, Role};

/// Returns a clause for each of `directories` that makes the replica inconsistent.
pub(super) fn describe_changed_disks(
    identity: &Identity,
    directories: &[DirectoryOptions],
) -> Vec<String> {
    let describe = |directory: &DirectoryOptions| {
        let member = identity
            .directories
            .iter()
            .find(|member| member.name == directory.name)?;
        let path = directory.path.display();
        match member.state {
            MemberState::Replaced => Some(format!("the disk of {path} was replaced")),
            MemberState::RolledBack => Some(format!(
                "{path} is older than the other directories, as after a restore from an image"
            )),
            MemberState::Added if identity.state.role() != Role::Primary => Some(format!(
                "{path} was added to the module, and has not received the primary's files"
            )),
            MemberState::Current | MemberState::Added | MemberState::Receiving => None,
        }
    };
    directories.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::identity::{Member, Side};

    #[test]
    fn replaced_restored_and_missing_directories_are_named() {
        let states = [
            ("data", MemberState::Current),
            ("wal", MemberState::Replaced),
            ("log", MemberState::RolledBack),
            ("new", MemberState::Added),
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
        let describe = |side| {
            let mut identity = Identity::for_new_replica_set("app");
            identity.record_in_sync(side, String::new());
            identity.directories = members.to_vec();
            describe_changed_disks(&identity, &directories)
        };
        assert_eq!(describe(Side::Primary).len(), 2);
        let clauses = describe(Side::Secondary);
        assert!(clauses[2].starts_with("/srv/new was added"), "{clauses:?}");
        assert_eq!(clauses[0], "the disk of /srv/wal was replaced");
        assert!(clauses[1].starts_with("/srv/log is older"), "{clauses:?}");
    }
}
