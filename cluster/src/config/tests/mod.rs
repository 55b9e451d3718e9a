//! Files on disk, good and bad, and what is said about them.
//!
//! What the document says is true: its examples load, and it knows every key.
//!
//! Whatever is in a file, it is judged: no input panics, and what is refused is refused with a line that exists.

mod bad;
mod good;

use super::*;
use proptest::prelude::*;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The two files of the contract.
pub(super) const CLUSTER: &str = r#"schema = 1
name = "demo"
key_file = "cluster.key"
profile = "lan"                            # lan | virtual | wan | fast: detection times; each can be set

[[node]]
name = "node1"
addresses = ["10.0.0.1", "10.1.0.1"]       # in order of networks; or a table per network with roles, bind and advertise addresses

[[node]]
name = "node2"
addresses = ["10.0.0.2", "10.1.0.2"]

[quorum]                                   # optional: without it, isolation lets both go on, and is healed afterwards by rule
kind = "witness"                           # witness | etcd | tiebreaker (a ping, weaker, said so)
address = "10.0.0.9:7409"
key_file = "witness.key"                   # authorises voting and nothing else; the witness holds one per cluster in --keys DIR
"#;

pub(super) const MODULE: &str = r#"schema = 1
kind = "mirror"                            # mirror | farm | service (one node, restart only)
nodes = ["node1", "node2"]
preferred_node = "node1"                   # optional; with failback = true it returns there once in sync
boot = "last"                              # on | off | last
ack = "memory"

[[replicate]]
name = "data"
directory = "/var/lib/postgresql/15/main"
exclude = ["/postmaster.pid", "/pg_stat_tmp/**"]   # anchored at the directory; ** crosses folders
require = ["PG_VERSION"]                   # must be there before the module starts as primary

[[virtual_ip]]
name = "service"
address = "10.0.0.100/24"
interface = "eth0"                         # optional: found by subnet

[application]
start = "start"                            # executable in the module's folder; returns when the application is started
stop = "stop"                              # called again with UNDERSTUDY_FORCE=1 when it outlives stop_timeout
# or: unit = "postgresql.service"          # or: run = ["/usr/bin/thing", "--flag"]  (kept in the foreground, watched)
start_timeout = "60s"
stop_timeout = "60s"
max_restarts = 3
restart_window = "24h"

[[check]]
name = "sql"
kind = "tcp"                               # tcp | ping | interface | process | http | unit | script | module
address = "10.0.0.100:5432"
interval = "5s"
timeout = "3s"
rise = 1
fall = 2
on_failure = "restart"                     # restart | failover | stop | wait | log
"#;

/// A configuration directory of its own.
pub(super) struct Folder(tempfile::TempDir);

impl Folder {
    /// With the contract's `cluster.toml`.
    pub(super) fn new() -> Folder {
        let folder = Folder(tempfile::tempdir().unwrap());
        folder.write("cluster.toml", CLUSTER);
        folder
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(super) fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path
    }

    pub(super) fn script(&self, path: &str) {
        let path = self.write(path, "#!/bin/sh\n");
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// A module's file, with the scripts `start` and `stop` beside it.
    pub(super) fn module(&self, name: &str, text: &str) {
        self.module_at(&format!("modules/{name}"), text);
    }

    pub(super) fn module_at(&self, folder: &str, text: &str) {
        self.write(&format!("{folder}/module.toml"), text);
        self.script(&format!("{folder}/start"));
        self.script(&format!("{folder}/stop"));
    }

    pub(super) fn cluster(&self) -> Cluster {
        load_cluster(self.path()).unwrap()
    }

    /// The problems as an operator reads them, with the directory left out.
    pub(super) fn told<T>(&self, outcome: Result<T, Vec<Problem>>) -> Vec<String> {
        let problems = outcome.err().unwrap_or_default();
        problems
            .iter()
            .map(|problem| {
                problem
                    .to_string()
                    .replace(&format!("{}/", self.path().display()), "")
            })
            .collect()
    }
}

const DOCUMENT: &str = include_str!("../../../../docs/configuration.md");

/// The whole files among the examples.
fn examples() -> Vec<&'static str> {
    let blocks = DOCUMENT
        .split("```toml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks.filter(|block| block.starts_with("schema")).collect()
}

#[test]
fn its_examples_load() {
    let folder = Folder::new();
    let (modules, clusters): (Vec<_>, Vec<_>) = examples()
        .into_iter()
        .partition(|text| text.contains("kind = \"mirror\""));
    assert_eq!((clusters.len(), modules.len()), (1, 1));
    folder.write("cluster.toml", clusters[0]);
    folder.module("db", modules[0]);
    load_module(folder.path(), "db", &folder.cluster())
        .unwrap_or_else(|problems| panic!("{problems:?}"));
}

#[test]
fn it_knows_every_key() {
    let folder = Folder::new();
    let nodes = "kind = \"farm\"\nnodes = [\"node1\", \"node2\"]\n";
    // What an unknown key could have been is every key of its table.
    folder.write("cluster.toml", "zzzzzzzz = 1\nnode = [{ zzzzzzzz = 1 }]\n[quorum]\nzzzzzzzz = 1\n[times]\nzzzzzzzz = 1\n[ports]\nzzzzzzzz = 1\n[http]\nzzzzzzzz = 1\n[fence]\nzzzzzzzz = 1\n[notify]\nzzzzzzzz = 1\n");
    let mut told = folder.told(load_cluster(folder.path()));
    folder.write("cluster.toml", CLUSTER);
    for (kind, tables) in [
        (
            nodes,
            "[[virtual_ip]]\nzzzzzzzz = 1\n[[load_balancing]]\nzzzzzzzz = 1\n[farm]\nzzzzzzzz = 1\n[[check]]\nzzzzzzzz = 1\n",
        ),
        (
            "kind = \"mirror\"\n",
            "[[replicate]]\nzzzzzzzz = 1\n[application]\nzzzzzzzz = 1\n",
        ),
    ] {
        folder.module("m", &format!("zzzzzzzz = 1\n{kind}{tables}"));
        told.extend(folder.told(load_module(folder.path(), "m", &folder.cluster())));
    }
    let unknown: Vec<&str> = told
        .iter()
        .filter_map(|line| line.split_once("an unknown key, expected "))
        .map(|(_, keys)| keys)
        .collect();
    assert_eq!(unknown.len(), 8 + 5 + 3, "{told:#?}");
    for key in unknown
        .iter()
        .flat_map(|keys| keys.split([',', ' ']))
        .filter(|key| !key.is_empty() && *key != "or")
    {
        let written = [
            format!("`{key}`"),
            format!("[{key}]"),
            format!("] {key}`"),
            format!("`{key}`,"),
        ];
        assert!(
            written.iter().any(|form| DOCUMENT.contains(form.as_str())),
            "{key} is not in the document"
        );
    }
}

/// The contract's files with a part replaced by something else.
fn mangled(text: &'static str) -> impl Strategy<Value = String> {
    let other = prop_oneof![
        Just(String::new()),
        "[a-z_]{1,12} = [0-9]{1,24}\n",
        r#"["\[\]{}=.,\n#'\\-]{1,4}"#,
        "\"[0-9]{1,20}(ms|s|m|h|y|MiB/s)?\"",
        "\\[\\[?(node|check|times|replicate|farm|http)\\]?\\]\n",
        ".{1,8}",
    ];
    (0..text.len(), 0..40usize, other).prop_map(move |(start, length, other)| {
        let bound = |mut at: usize| {
            while !text.is_char_boundary(at) {
                at -= 1;
            }
            at
        };
        let (start, end) = (bound(start), bound((start + length).min(text.len())));
        format!("{}{other}{}", &text[..start], &text[end..])
    })
}

fn judged<T>(outcome: Result<T, Vec<Problem>>, text: &str) {
    let Err(problems) = outcome else { return };
    assert!(!problems.is_empty(), "refused without a reason");
    for problem in problems {
        assert!(problem.line <= text.split('\n').count(), "{problem}");
        assert!(!problem.to_string().contains('\n'), "{problem:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_cluster_file_is_judged(text in prop_oneof![mangled(CLUSTER), "(?s).{0,200}"]) {
        let folder = Folder::new();
        folder.write("cluster.toml", &text);
        judged(load_cluster(folder.path()), &text);
    }

    #[test]
    fn any_module_file_is_judged(text in prop_oneof![mangled(MODULE), "(?s).{0,200}"]) {
        let folder = Folder::new();
        folder.module("m", &text);
        judged(load_module(folder.path(), "m", &folder.cluster()), &text);
    }

    #[test]
    fn any_words_are_judged(text in "(?s).{0,200}") {
        let _ = (words::duration(&text), words::rate(&text), words::is_name(&text), words::nearest(&text, ["address", "name"]));
    }
}
