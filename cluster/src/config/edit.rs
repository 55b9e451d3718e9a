//! What commands write in `cluster.toml`, a file of the operator's: a first one, with a comment for everything that may be changed later;
//! which server a node is, a node that has joined, its witness. Everything else stays as it was written, comments and all.

use super::load::{CLUSTER_FILE, load_cluster_file};
use super::words::toml_string;
use super::{Cluster, Network, Problem, Quorum};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// Why the file was not changed.
#[derive(Debug, thiserror::Error)]
pub enum EditError {
    /// The system refused.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file would be no sound one.
    #[error("{0}")]
    Unsound(Problem),
    /// The place is written in a way that is not understood here.
    #[error(
        "cluster.toml has no table [[node]]{0} on lines of its own: write {1} there on every node, then `understudy reload`"
    )]
    Unwritten(String, String),
}

/// A line that begins a table, not one of a list that goes over several lines.
fn is_table(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with('[') && !line.starts_with("[\"")
}

/// Where the table that begins in line `start` ends.
fn end(lines: &[&str], start: usize) -> usize {
    lines
        .iter()
        .skip(start + 1)
        .position(|line| is_table(line))
        .map_or(lines.len(), |at| at + start + 1)
}

/// `text` with this number in the table of `node`.
fn with_serial(text: &str, node: &str, serial: u32) -> Option<String> {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let mut from = 0;
    while let Some(start) = lines
        .iter()
        .skip(from)
        .position(|line| line.trim_start().starts_with("[[node]]"))
        .map(|at| at + from)
    {
        let end = end(&lines, start);
        let value = |at: usize, key: &str| {
            lines[at]
                .trim_start()
                .strip_prefix(key)
                .and_then(|rest| rest.trim_start().strip_prefix('='))
        };
        let name = |at: usize| {
            value(at, "name").map(|rest| rest.trim_start().trim_start_matches(['"', '\'']))
        };
        let ours = |at: &usize| {
            name(*at).is_some_and(|rest| {
                rest.strip_prefix(node)
                    .is_some_and(|rest| rest.starts_with(['"', '\'']))
            })
        };
        if let Some(named) = (start + 1..end).find(ours) {
            let former = (start + 1..end).find(|at| value(*at, "serial").is_some());
            let line = format!("serial = {serial}\n");
            let mut new: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
            match former {
                Some(at) => new[at] = line,
                None => new.insert(named + 1, line),
            }
            if !new[named].ends_with('\n') {
                new[named].push('\n');
            }
            return Some(new.concat());
        }
        from = end;
    }
    None
}

/// `text` with `table` behind the last `[[node]]`, before the comments that belong to what follows.
fn with_node(text: &str, table: &str) -> Option<String> {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let start = lines
        .iter()
        .rposition(|line| line.trim_start().starts_with("[[node]]"))?;
    let says = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let last = start + lines[start..end(&lines, start)].iter().rposition(says)?;
    let (before, after) = (lines[..=last].concat(), lines[last + 1..].concat());
    Some(format!(
        "{}\n\n{table}{after}",
        before.trim_end_matches('\n')
    ))
}

/// Writes what `change` makes of the file in `dir`, whole or not at all; what the file says then. `right`: whether that was meant.
fn write(
    dir: &Path,
    change: impl FnOnce(&str) -> Option<String>,
    right: impl FnOnce(&Cluster) -> bool,
    unwritten: impl Fn() -> EditError,
) -> Result<Cluster, EditError> {
    let path = dir.join(CLUSTER_FILE);
    let text = change(&fs::read_to_string(&path)?).ok_or_else(&unwritten)?;
    // Beside the real one, so that what is relative to it means the same.
    let next = dir.join(format!(".{CLUSTER_FILE}.next"));
    let mut file = File::create(&next)?;
    file.set_permissions(fs::metadata(&path)?.permissions())?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())?;
    let judged = match load_cluster_file(&next) {
        Ok(cluster) if right(&cluster) => Ok(cluster),
        Ok(_) => Err(unwritten()),
        Err(mut problems) => Err(problems.pop().map_or_else(unwritten, EditError::Unsound)),
    };
    if judged.is_err() {
        let _ = fs::remove_file(&next);
        return judged;
    }
    fs::rename(&next, &path)?;
    File::open(dir)?.sync_all()?;
    judged
}

/// The server that has the name of `node` from now on has this number.
///
/// # Errors
/// The file stays as it was.
pub fn serial(dir: &Path, node: &str, serial: u32) -> Result<Cluster, EditError> {
    let right = |cluster: &Cluster| cluster.node(node).is_some_and(|node| node.serial == serial);
    let unwritten = || {
        EditError::Unwritten(
            format!(" with name = \"{node}\""),
            format!("serial = {serial}"),
        )
    };
    write(
        dir,
        |text| with_serial(text, node, serial),
        right,
        unwritten,
    )
}

/// A further node, on the networks of the others: `like` are those of one of them.
///
/// # Errors
/// The file stays as it was.
pub fn node(
    dir: &Path,
    name: &str,
    addresses: &[IpAddr],
    like: &[Network],
) -> Result<Cluster, EditError> {
    let one = |(address, like): (&IpAddr, &Network)| match (like.heartbeat, like.replication) {
        (true, false) => format!("{{ bind = \"{address}\", roles = [\"heartbeat\"] }}"),
        (false, true) => format!("{{ bind = \"{address}\", roles = [\"replication\"] }}"),
        _ => format!("\"{address}\""),
    };
    let addresses: Vec<String> = addresses.iter().zip(like).map(one).collect();
    let table = format!(
        "[[node]]\nname = {}\naddresses = [{}]\n",
        toml_string(name),
        addresses.join(", ")
    );
    let unwritten = || EditError::Unwritten(String::new(), table.replace('\n', " "));
    write(
        dir,
        |text| with_node(text, &table),
        |cluster| cluster.node(name).is_some(),
        unwritten,
    )
}

/// A witness decides between isolated nodes from now on. Its key lies beside the file.
///
/// # Errors
/// The file stays as it was.
pub fn witness(dir: &Path, address: SocketAddr, key_file: &str) -> Result<Cluster, EditError> {
    let table = format!(
        "\n[quorum]\nkind = \"witness\"\naddress = \"{address}\"\nkey_file = {}\n",
        toml_string(key_file)
    );
    let right = |cluster: &Cluster| matches!(&cluster.quorum, Some(Quorum::Witness { address: found, .. }) if *found == address);
    write(
        dir,
        |text| Some(format!("{}\n{table}", text.trim_end_matches('\n'))),
        right,
        || {
            EditError::Io(io::Error::other(
                "a [quorum] cannot be added to cluster.toml: write it there by hand",
            ))
        },
    )
}

/// A `cluster.toml` of these nodes, each with its addresses in the order of networks. It loads as it is when the names
/// and the addresses are sound (see [`super::load_cluster`]).
pub fn cluster_template(name: &str, nodes: &[&str], addresses: &[Vec<IpAddr>]) -> String {
    let mut text = format!("{HEAD}name = {}\n{TOP}", toml_string(name));
    let none = Vec::new();
    for (place, node) in nodes.iter().enumerate() {
        let addresses: Vec<String> = addresses
            .get(place)
            .unwrap_or(&none)
            .iter()
            .map(|address| format!("\"{address}\""))
            .collect();
        let name = toml_string(node);
        write!(
            text,
            "\n[[node]]\nname = {name}\naddresses = [{}]\n",
            addresses.join(", ")
        )
        .expect("a string takes everything");
    }
    text + BELOW
}

const HEAD: &str = "\
# The cluster: the same file on every node. `understudy config check` finds mistakes, `understudy config push` carries
# it to the other nodes. Every key is explained in docs/configuration.md.
schema = 1
";

const TOP: &str = "\
# Whoever has it is root on every node. Other machines get it by `understudy invite`. Relative to this directory.
key_file = \"cluster.key\"
# How soon silence counts as a failure: fast (0.25 s), lan (1.5 s), virtual (13 s: machines that are paused), wan (7.5 s).
profile = \"lan\"

# Single times of the profile can be set, for example:
# [times]
# degrade = \"1s\"         # silence after which the primary asks to go on alone
# promote = \"1500ms\"     # silence after which the secondary asks to take over

# Every node, each with its IP addresses in the same order of networks. Two networks are better than one: losing one of
# them changes nothing. An address can also be a table:
#   { bind = \"192.168.0.1\", advertise = \"203.0.113.1\", roles = [\"heartbeat\", \"replication\"] }
";

const BELOW: &str = "
# Who decides when the nodes do not hear each other. Without it both go on, and what one of them wrote meanwhile is kept
# aside when they meet again. With a witness on a third machine only one goes on:
# [quorum]
# kind = \"witness\"
# address = \"10.0.0.9:7409\"
# key_file = \"witness.key\"

# [ports]
# heartbeat = 7400       # UDP
# control = 7400         # TCP: control and replication
# http = 7480            # TCP: health answers
# console = 7482         # TCP: the console, `understudy console`; 0: none

# A program that makes sure that another node is off before its modules are taken over; gets UNDERSTUDY_NODE.
# Without a quorum, it also decides between isolated nodes: the second node waits for `delay`, so the first survives.
# [fence]
# command = [\"/usr/local/sbin/power-off\"]
# timeout = \"30s\"
# delay = \"5s\"

# Who is told when a module moves, is unprotected, is down, and when that is over. To see whether it arrives: understudy notify test
# [notify]
# command = [\"/usr/local/bin/tell\"]
# webhook = \"https://ntfy.sh/your-topic\"
# webhook_body = \"{text}\"
# mail_server = \"smtps://user:password@mail.example.org\"
# mail_from = \"understudy@example.org\"
# mail_to = [\"you@example.org\"]

# Metrics and status for other hosts; this host has them on the http port without this.
# [http]
# tls_port = 7443
# certificate = \"http.pem\"
# key = \"http.key\"
# token_file = \"http.token\"
";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::load_cluster;

    const TEXT: &str = "schema = 1\nname = \"c\"   # b\nkey_file = \"k\"\n\n[[node]] # first\nname = \"a\"\naddresses = [\"10.0.0.1\"]\n\n\
                        [[node]]\naddresses = [\n  \"10.0.0.2\", # the only one\n]\nname = \"ab\" # second\n\n# Of all nodes.\n[ports]\nhttp = 7481";

    #[test]
    fn only_that_line_changes_and_the_second_time_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_FILE);
        fs::write(&path, TEXT).unwrap();
        assert_eq!(serial(dir.path(), "ab", 7).unwrap().nodes[1].serial, 7);
        let once = fs::read_to_string(&path).unwrap();
        assert_eq!(once, TEXT.replace("# second\n", "# second\nserial = 7\n"));
        assert_eq!(serial(dir.path(), "ab", 9).unwrap().nodes[1].serial, 9);
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            once.replace('7', "9").replace("9481", "7481")
        );
        let cluster = serial(dir.path(), "a", 3).unwrap();
        assert_eq!(
            (
                cluster.nodes[0].serial,
                cluster.nodes[1].serial,
                cluster.ports.http
            ),
            (3, 9, 7481)
        );
        assert!(
            serial(dir.path(), "b", 3)
                .unwrap_err()
                .to_string()
                .contains("write serial = 3")
        );
        fs::write(&path, "schema = 1\n[[node]]\nname = \"a\"").unwrap();
        assert!(matches!(
            serial(dir.path(), "a", 3),
            Err(EditError::Unsound(_))
        ));
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "schema = 1\n[[node]]\nname = \"a\"",
            "nothing was changed"
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_node_and_a_witness_are_added_where_people_look_for_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CLUSTER_FILE);
        fs::write(&path, TEXT).unwrap();
        let like = super::super::load_cluster(dir.path()).unwrap().nodes[0]
            .networks
            .clone();
        let address: IpAddr = "10.0.0.3".parse().unwrap();
        let cluster = node(dir.path(), "third", &[address], &like).unwrap();
        assert_eq!(cluster.nodes[2].networks[0].advertise, address);
        let added = "# second\n\n[[node]]\nname = \"third\"\naddresses = [\"10.0.0.3\"]\n\n# Of all nodes.\n";
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            TEXT.replace("# second\n\n# Of all nodes.\n", added)
        );
        assert!(matches!(
            node(dir.path(), "third", &["10.0.0.4".parse().unwrap()], &like),
            Err(EditError::Unsound(_))
        ));
        assert!(matches!(
            node(dir.path(), "fourth", &[address], &like),
            Err(EditError::Unsound(_))
        ));
        let apart = [Network {
            replication: false,
            ..like[0].clone()
        }];
        assert!(
            matches!(
                node(dir.path(), "fourth", &["10.0.0.4".parse().unwrap()], &apart),
                Err(EditError::Unsound(_))
            ),
            "other roles"
        );
        let cluster = witness(dir.path(), "10.0.0.9:7409".parse().unwrap(), "witness.key").unwrap();
        assert_eq!((cluster.nodes.len(), cluster.ports.http), (3, 7481));
        assert!(
            witness(dir.path(), "10.0.0.9:7409".parse().unwrap(), "witness.key").is_err(),
            "there is one"
        );
    }

    fn template() -> String {
        let addresses = [["10.0.0.1", "fd00::1"], ["10.0.0.2", "fd00::2"]];
        let addresses = addresses.map(|node| node.map(|address| address.parse().unwrap()).to_vec());
        cluster_template("shop", &["alpha", "beta"], &addresses)
    }

    fn load(text: &str) -> crate::config::Cluster {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cluster.toml"), text).unwrap();
        load_cluster(dir.path()).unwrap_or_else(|problems| panic!("{problems:?}"))
    }

    #[test]
    fn it_loads_as_it_is() {
        let cluster = load(&template());
        assert_eq!(cluster.name, "shop");
        assert_eq!(cluster.nodes.len(), 2);
        assert_eq!(
            cluster.node("beta").unwrap().networks[1]
                .advertise
                .to_string(),
            "fd00::2"
        );
    }

    /// What it offers in comments is as sound as what it says.
    #[test]
    fn it_loads_with_every_comment_taken_away() {
        let is_key = |line: &&str| {
            line.starts_with("# [")
                || line
                    .strip_prefix("# ")
                    .is_some_and(|rest| rest.split(' ').nth(1) == Some("="))
        };
        let text: String = template()
            .lines()
            .map(|line| if is_key(&line) { &line[2..] } else { line })
            .flat_map(|line| [line, "\n"])
            .collect();
        // A table ends what is at the top: the nodes follow the times as they do in the template.
        let cluster = load(&text);
        assert!(cluster.quorum.is_some() && cluster.fence.is_some() && cluster.http.tls.is_some());
        assert!(cluster.notify.command.is_some() && cluster.notify.webhook.is_some());
    }

    #[test]
    fn odd_names_cannot_break_out_of_their_quotes() {
        let text = cluster_template(
            "a\"\nkey_file = \"x",
            &["b\\"],
            &[vec!["10.0.0.1".parse().unwrap()]],
        );
        assert!(toml::from_str::<toml::Table>(&text).is_ok(), "{text}");
    }
}
