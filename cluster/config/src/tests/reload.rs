//! Tests of the changes that a running module adopts at a reload.

use super::*;
use crate::load_module;
use crate::tests::TempConfigDir;

fn load_module_from_text(text: &str) -> Module {
    let dir = TempConfigDir::new();
    dir.write_module("m", text);
    load_module(dir.path(), "m", &dir.load_cluster_config())
        .unwrap_or_else(|problems| panic!("{problems:?}"))
}

#[test]
fn running_farm_applies_only_its_distribution_settings() {
    let load = |address: &str, farm: &str| {
        load_module_from_text(&format!(
            "schema = 1\nkind = \"farm\"\nnodes = [\"node1\", \"node2\"]\n\
             [[virtual_ip]]\naddress = \"{address}/24\"\n\
             [[load_balancing]]\nprotocol = \"tcp\"\nport = 80\n\
             [application]\nrun = [\"/bin/true\"]\n\
             [farm]\n{farm}\n"
        ))
    };
    let old = load("10.0.0.100", "");
    let new = load("10.0.0.100", "weights = { node1 = 3 }");
    let applied = apply_live_farm_changes(&old, &new).unwrap();
    assert_eq!((applied.farm, applied.digest), (new.farm, new.digest));

    let new = load("10.0.0.100", "weights = { node1 = 3 }\nlost_after = \"9s\"");
    let applied = apply_live_farm_changes(&old, &new).unwrap();
    let remaining = list_module_changes(&applied, &new);
    assert_eq!(remaining.len(), 1);
    assert_eq!(remaining[0].key, "farm.lost_after");
    assert_eq!(applied.digest, old.digest);

    let new = load("10.0.0.101", "weights = { node1 = 3 }");
    assert_eq!(apply_live_farm_changes(&old, &new), None);
}

#[test]
fn running_farm_applies_its_nodes_and_keeps_the_weights_by_name() {
    let load = |nodes: &str| {
        load_module_from_text(&format!(
            "schema = 1\nkind = \"farm\"\nnodes = {nodes}\n[farm]\nweights = {{ node1 = 3 }}\n"
        ))
    };
    let (old, new) = (load(r#"["node1", "node2"]"#), load(r#"["node2", "node1"]"#));
    let changes = list_module_changes(&old, &new);
    assert_eq!(changes.len(), 1, "{changes:?}");
    assert_eq!(changes[0].key, "nodes");
    assert_eq!(changes[0].activation, crate::changes::Activation::Reload);
    let applied = apply_live_farm_changes(&old, &new).unwrap();
    assert_eq!((applied.nodes, applied.farm), (new.nodes, new.farm));
    assert_eq!(applied.digest, new.digest);
}
