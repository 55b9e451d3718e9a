//! Generates and edits `cluster.toml`.
//!
//! The generated file has a comment for every setting that may be changed later. Edits set a node's
//! serial number, add a node or add a witness. They preserve the rest of the operator's file,
//! including comments.

use super::access::LocalAccess;
use super::load::{CLUSTER_FILE, load_cluster_file};
use super::parse::quote_toml_string;
use super::{Cluster, Network, Problem, Quorum};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use toml_edit::{Array, ArrayOfTables, DocumentMut, InlineTable, Table, Value, value};

/// The reason why the file was not changed.
#[derive(Debug, thiserror::Error)]
pub enum EditError {
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The edited file would be invalid.
    #[error("{0}")]
    Invalid(Problem),
    /// The table to edit is written in a form that this editor does not support.
    #[error(
        "cannot edit cluster.toml automatically, because it has no [[node]] table{0} written on \
         separate lines: add `{1}` by hand on every node, then run `understudy reload`"
    )]
    UnsupportedLayout(String, String),
}

/// Returns `text` with `change` applied to its `[[node]]` tables, or `None` if there are none or
/// `change` returns `None`. Invalid TOML is returned unchanged, so that the loader reports it.
fn edit_node_tables(
    text: &str,
    change: impl FnOnce(&mut ArrayOfTables) -> Option<()>,
) -> Option<String> {
    let Ok(mut document) = text.parse::<DocumentMut>() else {
        return Some(text.to_owned());
    };
    change(document.get_mut("node")?.as_array_of_tables_mut()?)?;
    Some(document.to_string())
}

/// Returns `text` with `serial` set in the table of `node`.
fn set_node_serial_in_toml_text(text: &str, node: &str, serial: u32) -> Option<String> {
    edit_node_tables(text, |tables| {
        let table = tables
            .iter_mut()
            .find(|table| table.get("name").and_then(|name| name.as_str()) == Some(node))?;
        let mut serial = Value::from(i64::from(serial));
        if let Some(previous) = table.get("serial").and_then(|item| item.as_value()) {
            // Keep a comment at the end of the line.
            *serial.decor_mut() = previous.decor().clone();
        }
        table["serial"] = serial.into();
        Some(())
    })
}

/// Returns `text` with `table` inserted after the last `[[node]]`, before any comments that belong
/// to the next table.
fn insert_node_table(text: &str, table: &Table) -> Option<String> {
    edit_node_tables(text, |tables| {
        tables.push(table.clone());
        Some(())
    })
}

/// Atomically applies `change` to the file in `dir` and returns the new configuration. `is_applied`
/// confirms that the edit had the intended effect.
fn edit_file(
    dir: &Path,
    change: impl FnOnce(&str) -> Option<String>,
    is_applied: impl FnOnce(&Cluster) -> bool,
    layout_error: impl Fn() -> EditError,
) -> Result<Cluster, EditError> {
    let path = dir.join(CLUSTER_FILE);
    let text = change(&fs::read_to_string(&path)?).ok_or_else(&layout_error)?;
    // Write the edited copy next to the original, so that relative paths in it resolve identically
    // when it is validated.
    let next = dir.join(format!(".{CLUSTER_FILE}.next"));
    let _ = fs::remove_file(&next);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&next)?;
    LocalAccess::read(&path)?.apply(&file)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())?;
    let result = match load_cluster_file(&next) {
        Ok(cluster) if is_applied(&cluster) => Ok(cluster),
        Ok(_) => Err(layout_error()),
        Err(mut problems) => Err(problems.pop().map_or_else(layout_error, EditError::Invalid)),
    };
    if result.is_err() {
        let _ = fs::remove_file(&next);
        return result;
    }
    fs::rename(&next, &path)?;
    File::open(dir)?.sync_all()?;
    result
}

/// Sets the serial number of `node`, which distinguishes its current server from earlier servers
/// with the same name.
///
/// # Errors
/// On failure, the file is unchanged.
pub fn set_node_serial(dir: &Path, node: &str, serial: u32) -> Result<Cluster, EditError> {
    let is_applied =
        |cluster: &Cluster| cluster.node(node).is_some_and(|node| node.serial == serial);
    let layout_error = || {
        EditError::UnsupportedLayout(
            format!(" with name = \"{node}\""),
            format!("serial = {serial}"),
        )
    };
    edit_file(
        dir,
        |text| set_node_serial_in_toml_text(text, node, serial),
        is_applied,
        layout_error,
    )
}

/// Adds a node to `cluster.toml`. `template_networks` are the networks of an existing node, whose
/// roles (heartbeat, replication) are copied.
///
/// # Errors
/// On failure, the file is unchanged.
pub fn add_node(
    dir: &Path,
    name: &str,
    addresses: &[IpAddr],
    template_networks: &[Network],
) -> Result<Cluster, EditError> {
    let to_value = |(address, network): (&IpAddr, &Network)| {
        let role = match (network.heartbeat, network.replication) {
            (true, false) => "heartbeat",
            (false, true) => "replication",
            _ => return Value::from(address.to_string()),
        };
        Value::from(InlineTable::from_iter([
            ("bind", Value::from(address.to_string())),
            ("roles", Value::from_iter([role])),
        ]))
    };
    let addresses: Array = addresses
        .iter()
        .zip(template_networks)
        .map(to_value)
        .collect();
    let table = Table::from_iter([("name", value(name)), ("addresses", value(addresses))]);
    let layout_error = || {
        let keys = table.to_string().replace('\n', " ");
        EditError::UnsupportedLayout(String::new(), format!("[[node]] {keys}"))
    };
    edit_file(
        dir,
        |text| insert_node_table(text, &table),
        |cluster| cluster.node(name).is_some(),
        layout_error,
    )
}

/// Makes a witness the quorum, in place of any tiebreaker. `key_file` is relative to `dir`.
///
/// # Errors
/// On failure, the file is unchanged.
pub fn set_witness(dir: &Path, address: SocketAddr, key_file: &str) -> Result<Cluster, EditError> {
    let change = |text: &str| {
        let mut document = text.parse::<DocumentMut>().ok()?;
        if !document.contains_key("quorum") {
            document = format!("{}\n\n[quorum]\n", text.trim_end()).parse().ok()?;
        }
        let table = document.get_mut("quorum")?.as_table_like_mut()?;
        let address = address.to_string();
        for (key, text) in [
            ("kind", "witness"),
            ("address", address.as_str()),
            ("key_file", key_file),
        ] {
            // Unlike an insertion, this keeps the comments above an existing key.
            *table.entry(key).or_insert(value(text)) = value(text);
        }
        Some(document.to_string())
    };
    let is_applied = |cluster: &Cluster| {
        matches!(
            &cluster.quorum,
            Some(Quorum::Witness { address: found, .. }) if *found == address
        )
    };
    edit_file(dir, change, is_applied, || {
        EditError::Io(io::Error::other(
            "cannot add the witness to cluster.toml automatically; add a [quorum] table with \
                 kind = \"witness\", `address` and `key_file` by hand",
        ))
    })
}

/// Generates a `cluster.toml` for `nodes`, with one address per node and network.
///
/// The result loads unchanged if the names and addresses are valid (see [`super::load_cluster`]).
pub fn render_cluster_template(
    name: &str,
    nodes: &[&str],
    addresses: &[Vec<IpAddr>],
    tiebreaker: Option<IpAddr>,
) -> String {
    let mut text = format!(
        "{TEMPLATE_HEADER}name = {}\n{TEMPLATE_SETTINGS}",
        quote_toml_string(name)
    );
    let none = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let addresses: Vec<String> = addresses
            .get(index)
            .unwrap_or(&none)
            .iter()
            .map(|address| format!("\"{address}\""))
            .collect();
        let name = quote_toml_string(node);
        write!(
            text,
            "\n[[node]]\nname = {name}\naddresses = [{}]\n",
            addresses.join(", ")
        )
        .expect("writing to a String should succeed");
    }
    let quorum = tiebreaker.map_or(TEMPLATE_WITNESS.to_owned(), |address| {
        format!("[quorum]\nkind = \"tiebreaker\"\naddress = \"{address}\"\n")
    });
    format!("{text}{TEMPLATE_QUORUM_COMMENT}{quorum}{TEMPLATE_OPTIONAL_TABLES}")
}

const TEMPLATE_HEADER: &str = "# Cluster configuration. This file must be identical on every node.
# After an edit, run `understudy config apply` to put it into effect on all nodes.
# docs/configuration.md describes every key.
schema = 1
";

const TEMPLATE_SETTINGS: &str = "\
# The cluster key, relative to this directory. Keep it secret: it grants root access to every node.
# `understudy invite` copies it to the other nodes.
key_file = \"cluster.key\"

# The failure detection time: fast (0.25 s), lan (1.5 s), wan (7.5 s), or virtual (13 s, for
# virtual machines that may be paused).
profile = \"lan\"

# Individual times of the profile can be overridden, for example:
# [times]
# degrade = \"1s\"         # silence after which the primary requests to continue degraded
# promote = \"1500ms\"     # silence after which the secondary requests promotion

# The nodes. List the IP addresses of each node in the same order of networks. With two networks,
# the cluster tolerates the loss of one. An address can also be a table:
#   { bind = \"192.168.0.1\", advertise = \"203.0.113.1\", roles = [\"heartbeat\", \
\"replication\"] }
";

const TEMPLATE_QUORUM_COMMENT: &str = "
# The quorum decides which node continues when they cannot reach each other. Without one, the
# primary continues, and the secondary takes over only after `understudy promote`. A witness on a
# third machine (`understudy invite --witness`) makes the failover automatic. The kinds
# \"tiebreaker\" and \"none\" do that with two machines, but can let both nodes continue.
";

const TEMPLATE_WITNESS: &str = "\
# [quorum]
# kind = \"witness\"
# address = \"10.0.0.9:7409\"
# key_file = \"witness.key\"
";

const TEMPLATE_OPTIONAL_TABLES: &str = "
# [ports]
# heartbeat = 7400       # UDP
# control = 7400         # TCP: control and replication
# http = 7480            # TCP: health checks
# health = 7483          # TCP: health checks only, on every address; off by default
# console = 7482         # TCP: web console (`understudy console`); 0 disables it

# A fence agent powers off the node named in UNDERSTUDY_NODE before its modules are taken over.
# Without a quorum, it also arbitrates between isolated nodes: the second node waits for `delay`,
# so the first survives. A tiebreaker would arbitrate instead, so delete its table.
# [fence]
# command = [\"/usr/local/sbin/power-off\"]
# monitor = [\"/usr/local/sbin/power-status\"]   # tests the fence device every 30 s
# timeout = \"30s\"
# delay = \"5s\"

# Notifications are sent when a module moves, is unprotected or is down, and when it recovers.
# Test them with `understudy notify test`.
# [notify]
# command = [\"/usr/local/bin/notify\"]
# webhook = \"https://ntfy.sh/your-topic\"
# webhook_body = \"{text}\"
# mail_server = \"smtps://user:password@mail.example.org\"
# mail_from = \"understudy@example.org\"
# mail_to = [\"you@example.org\"]
";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load_cluster;

    const TEXT: &str = "schema = 1\n\
         name = \"c\"   # b\n\
         key_file = \"k\"\n\
         \n\
         [[node]] # first\n\
         name = \"a\"\n\
         addresses = [\"10.0.0.1\"]\n\
         \n\
         [[node]]\n\
         addresses = [\n  \"10.0.0.2\", # the only one\n\
         ]\n\
         name = \"ab\" # second\n\
         \n\
         # Of all nodes.\n\
         [ports]\n\
         http = 7481\n";

    #[test]
    fn setting_node_serial_changes_only_one_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_FILE);
        fs::write(&path, TEXT).unwrap();
        assert_eq!(
            set_node_serial(dir.path(), "ab", 7).unwrap().nodes[1].serial,
            7
        );
        let once = fs::read_to_string(&path).unwrap();
        assert_eq!(once, TEXT.replace("# second\n", "# second\nserial = 7\n"));
        assert_eq!(
            set_node_serial(dir.path(), "ab", 9).unwrap().nodes[1].serial,
            9
        );
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            once.replace('7', "9").replace("9481", "7481")
        );
        let cluster = set_node_serial(dir.path(), "a", 3).unwrap();
        assert_eq!(
            (
                cluster.nodes[0].serial,
                cluster.nodes[1].serial,
                cluster.ports.http
            ),
            (3, 9, 7481)
        );
        assert!(
            set_node_serial(dir.path(), "b", 3)
                .unwrap_err()
                .to_string()
                .contains("add `serial = 3`")
        );
        fs::write(&path, "schema = 1\n[[node]]\nname = \"a\"").unwrap();
        assert!(matches!(
            set_node_serial(dir.path(), "a", 3),
            Err(EditError::Invalid(_))
        ));
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "schema = 1\n[[node]]\nname = \"a\"",
            "the file must be unchanged"
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn setting_node_serial_handles_toml_variants_and_keeps_comments() {
        let text = "[[ node ]]\n\"name\" = 'a'\n# Raised once.\nserial  =  1 # old disk\n";
        assert_eq!(
            set_node_serial_in_toml_text(text, "a", 2),
            Some(text.replace('1', "2"))
        );
    }

    #[test]
    fn syntax_error_is_reported_as_invalid() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(CLUSTER_FILE), format!("{TEXT}[")).unwrap();
        assert!(matches!(
            set_node_serial(dir.path(), "a", 3),
            Err(EditError::Invalid(_))
        ));
    }

    #[test]
    fn added_node_gets_network_roles_of_existing_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_FILE);
        let table = |name: &str, host: u8| {
            format!(
                "\n[[node]]\nname = \"{name}\"\naddresses = [\
                 {{ bind = \"10.0.0.{host}\", roles = [\"heartbeat\"] }}, \
                 {{ bind = \"10.0.1.{host}\", roles = [\"replication\"] }}]\n"
            )
        };
        let text = format!(
            "schema = 1\nname = \"c\"\nkey_file = \"k\"\n{}",
            table("a", 1)
        );
        fs::write(&path, format!("{text}{TEMPLATE_OPTIONAL_TABLES}")).unwrap();
        let cluster = load_cluster(dir.path()).unwrap();
        let addresses = ["10.0.0.2", "10.0.1.2"].map(|address| address.parse().unwrap());
        add_node(dir.path(), "b", &addresses, &cluster.nodes[0].networks).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            format!("{text}{}{TEMPLATE_OPTIONAL_TABLES}", table("b", 2))
        );
    }

    #[test]
    fn adding_node_and_witness_preserves_rest_of_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_FILE);
        fs::write(&path, TEXT).unwrap();
        let like = super::super::load_cluster(dir.path()).unwrap().nodes[0]
            .networks
            .clone();
        let address: IpAddr = "10.0.0.3".parse().unwrap();
        let cluster = add_node(dir.path(), "third", &[address], &like).unwrap();
        assert_eq!(cluster.nodes[2].networks[0].advertise, address);
        let added = "# second\n\
             \n\
             [[node]]\n\
             name = \"third\"\n\
             addresses = [\"10.0.0.3\"]\n\
             \n\
             # Of all nodes.\n";
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            TEXT.replace("# second\n\n# Of all nodes.\n", added)
        );
        assert!(matches!(
            add_node(dir.path(), "third", &["10.0.0.4".parse().unwrap()], &like),
            Err(EditError::Invalid(_))
        ));
        assert!(matches!(
            add_node(dir.path(), "fourth", &[address], &like),
            Err(EditError::Invalid(_))
        ));
        let heartbeat_only = [Network {
            replication: false,
            ..like[0].clone()
        }];
        assert!(
            matches!(
                add_node(
                    dir.path(),
                    "fourth",
                    &["10.0.0.4".parse().unwrap()],
                    &heartbeat_only
                ),
                Err(EditError::Invalid(_))
            ),
            "the network roles differ"
        );
        let cluster =
            set_witness(dir.path(), "10.0.0.9:7409".parse().unwrap(), "witness.key").unwrap();
        assert_eq!((cluster.nodes.len(), cluster.ports.http), (3, 7481));
    }

    #[test]
    fn witness_replaces_a_weaker_quorum_in_any_layout() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_FILE);
        for text in [
            format!("{TEXT}[quorum]\n# Kept.\nkind = 'tiebreaker'\naddress = '10.0.0.254'\n"),
            format!("# Kept.\nquorum = {{ kind = 'none' }}\n{TEXT}"),
            format!("# Kept.\nquorum.kind = 'none'\n{TEXT}"),
        ] {
            fs::write(&path, text).unwrap();
            let address = "10.0.0.9:7409".parse().unwrap();
            let cluster = set_witness(dir.path(), address, "witness.key").unwrap();
            assert!(matches!(cluster.quorum, Some(Quorum::Witness { .. })));
            let edited = fs::read_to_string(&path).unwrap();
            assert!(
                edited.contains(TEXT) && edited.contains("# Kept."),
                "{edited}"
            );
        }
    }

    fn render_sample_cluster_toml() -> String {
        let addresses = [["10.0.0.1", "fd00::1"], ["10.0.0.2", "fd00::2"]];
        let addresses = addresses.map(|node| node.map(|address| address.parse().unwrap()).to_vec());
        render_cluster_template("shop", &["alpha", "beta"], &addresses, None)
    }

    fn load_from_text(text: &str) -> crate::Cluster {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cluster.toml"), text).unwrap();
        load_cluster(dir.path()).unwrap_or_else(|problems| panic!("{problems:?}"))
    }

    #[test]
    fn generated_cluster_toml_loads_without_edits() {
        let cluster = load_from_text(&render_sample_cluster_toml());
        assert_eq!(cluster.name, "shop");
        assert_eq!(cluster.nodes.len(), 2);
        assert_eq!(
            cluster.node("beta").unwrap().networks[1]
                .advertise
                .to_string(),
            "fd00::2"
        );
    }

    #[test]
    fn risk_of_a_split_brain_is_stated_unless_an_arbiter_prevents_it() {
        let describe =
            |tables: &str| load_from_text(&format!("{TEXT}{tables}")).describe_failover_limits();
        assert!(describe("").unwrap().contains("understudy promote"));
        let none = "[quorum]\nkind = 'none'";
        assert!(describe(none).unwrap().contains("out of service"));
        let tiebreaker = "[quorum]\nkind = 'tiebreaker'\naddress = '10.0.0.9'";
        assert!(describe(tiebreaker).unwrap().contains("still split"));
        assert_eq!(describe("[fence]\ncommand = ['/bin/true']"), None);
        let witness = "[quorum]\nkind = 'witness'\naddress = '10.0.0.9'\nkey_file = 'w'";
        assert_eq!(describe(witness), None);
    }

    /// The commented-out examples must be valid too.
    #[test]
    fn generated_cluster_toml_loads_with_all_examples_uncommented() {
        let is_key = |line: &&str| {
            line.starts_with("# [")
                || line
                    .strip_prefix("# ")
                    .is_some_and(|rest| rest.split(' ').nth(1) == Some("="))
        };
        let text: String = render_sample_cluster_toml()
            .lines()
            .map(|line| if is_key(&line) { &line[2..] } else { line })
            .flat_map(|line| [line, "\n"])
            .collect();
        // A table header ends the top-level keys, so `[times]` must come after them and before the
        // nodes, as it does in the template.
        let cluster = load_from_text(&text);
        assert!(cluster.quorum.is_some() && cluster.fence.is_some());
        assert!(cluster.notify.command.is_some() && cluster.notify.webhook.is_some());
    }

    #[test]
    fn special_characters_in_names_are_escaped() {
        let text = render_cluster_template(
            "a\"\nkey_file = \"x",
            &["b\\"],
            &[vec!["10.0.0.1".parse().unwrap()]],
            None,
        );
        assert!(toml::from_str::<toml::Table>(&text).is_ok(), "{text}");
    }
}
