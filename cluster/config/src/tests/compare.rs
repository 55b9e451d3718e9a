//! Tests of the comparison of two nodes: nothing is reported for equal nodes, and each difference
//! is reported.

use super::*;

fn example_node_properties(node: &str) -> NodeFacts {
    let owners = DataOwners {
        accounts: BTreeSet::from_iter(Account::parse_owner("postgres:postgres").unwrap()),
        has_unexpected_owner: false,
    };
    NodeFacts {
        module_nodes: Default::default(),
        node: node.into(),
        version: "1.2.3".into(),
        cluster: "c".into(),
        modules: [
            ("db".to_owned(), "d".to_owned()),
            ("web".to_owned(), "w".to_owned()),
        ]
        .into(),
        data_owners: [("db".to_owned(), owners)].into(),
        users: [("root".to_owned(), 0), ("postgres".to_owned(), 105)].into(),
        groups: [("root".to_owned(), 0), ("postgres".to_owned(), 110)].into(),
        clock: 1_700_000_000_000,
    }
}

fn render_differences(a: &NodeFacts, b: &NodeFacts) -> Vec<String> {
    list_differences_between_nodes(a, b)
        .iter()
        .map(ConfigFinding::to_string)
        .collect()
}

#[test]
fn identical_nodes_report_no_differences() {
    assert_eq!(
        list_differences_between_nodes(
            &example_node_properties("n1"),
            &example_node_properties("n2")
        ),
        []
    );
    let mut empty = example_node_properties("n2");
    empty.data_owners.insert("db".into(), DataOwners::default());
    empty.clock += 4_999;
    assert_eq!(
        list_differences_between_nodes(&example_node_properties("n1"), &empty),
        [],
        "a new directory that is still owned by root gets its owner from the resync"
    );
}

#[test]
fn file_version_and_clock_differences_are_reported() {
    let mut other = example_node_properties("n2");
    other.cluster = "x".into();
    other.modules.insert("db".into(), "x".into());
    other.modules.remove("web");
    other.version = "1.2.4".into();
    other.clock -= 90_000;
    insta::assert_snapshot!(render_differences(&example_node_properties("n1"), &other).join("\n"));
}

#[test]
fn mismatched_data_owners_are_reported() {
    let with = |change: &dyn Fn(&mut NodeFacts)| {
        let mut other = example_node_properties("n2");
        other.data_owners.insert("db".into(), DataOwners::default());
        change(&mut other);
        render_differences(&example_node_properties("n1"), &other).join("\n")
    };
    insta::assert_snapshot!(
        [
            with(&|b| {
                b.users.insert("postgres".into(), 106);
            }),
            with(&|b| {
                b.users.remove("postgres");
            }),
            with(&|b| {
                b.groups.remove("postgres");
                b.groups.insert("ssl".into(), 110);
            }),
        ]
        .join("\n")
    );
    // A user that both nodes get from a directory service appears in neither local file.
    let (mut a, mut b) = (example_node_properties("n1"), example_node_properties("n2"));
    a.users.remove("postgres");
    b.users.remove("postgres");
    assert_eq!(list_differences_between_nodes(&a, &b), []);
}

#[test]
fn node_whose_accounts_do_not_match_the_data_is_corrected() {
    let (mut wrong, right) = (example_node_properties("n1"), example_node_properties("n2"));
    wrong.users.insert("postgres".into(), 106);
    wrong
        .data_owners
        .get_mut("db")
        .unwrap()
        .has_unexpected_owner = true;
    let text = render_differences(&wrong, &right).join("\n");
    assert!(
        text.contains("on n1, run") && text.contains("usermod -u 105 postgres"),
        "{text}"
    );
}

#[test]
fn node_properties_survive_serialization() {
    let facts = example_node_properties("n1");
    assert_eq!(
        rmp_serde::from_slice::<NodeFacts>(&rmp_serde::to_vec_named(&facts).unwrap()).unwrap(),
        facts
    );
    assert_eq!(
        serde_json::from_str::<NodeFacts>(&serde_json::to_string(&facts).unwrap()).unwrap(),
        facts
    );
}

#[test]
fn node_properties_are_collected_from_local_host() {
    use crate::tests::{MODULE, TempConfigDir};
    let dir = TempConfigDir::new();
    let data = tempfile::tempdir().unwrap();
    dir.write_module(
        "db",
        &format!("owners = ['nobody']\n{MODULE}").replace(
            "/var/lib/postgresql/15/main",
            &data.path().display().to_string(),
        ),
    );
    let (cluster, modules) = crate::load_cluster_and_modules(dir.path()).unwrap();
    let modules: Vec<Module> = modules
        .into_iter()
        .map(|(_, module)| module.unwrap())
        .collect();
    let facts = collect_node_properties_for_comparison(&cluster, &modules, "node1", "1.0");
    let nobody = Account::new(AccountKind::User, "nobody").unwrap();
    assert!(facts.data_owners["db"].accounts.contains(&nobody));
    assert_eq!(facts.users["root"], 0);
    assert_eq!(facts.modules["db"], modules[0].digest);
    assert_eq!(
        list_differences_between_nodes(
            &facts,
            &NodeFacts {
                node: "node2".into(),
                ..facts.clone()
            }
        ),
        []
    );
}
