//! Moves the module to a third node while faults are injected, and back afterwards. The third node
//! has no faults of its own.

use super::rig::Rig;
use crate::cluster::{MODULE, Node};

const SPARE: &str = "c";
/// The kinds of faults that are healed with commands to the module,
/// which a node may no longer have.
pub const UNSUPPORTED_FAULTS: [&str; 2] = ["disk-shutdown", "disk-read-only"];

/// The third node, and the moves that remain to be completed.
pub struct Mover {
    _spare: Node,
    /// The node that stays, and the commands for it. The last one is next.
    remaining: (usize, Vec<String>),
}

impl Mover {
    /// Adds the third node to the cluster.
    pub fn prepare(rig: &Rig) -> Mover {
        let (inviter, mut spare) = (&rig.site.nodes[0], rig.site.start_spare_node(SPARE, 3));
        let invitation = inviter.create_invitation(&[]);
        spare.join_cluster(&invitation);
        invitation.wait_for_exit();
        spare.start_daemon();
        inviter.run_cli(["config", "apply", "--yes"]);
        Mover {
            _spare: spare,
            remaining: (0, Vec::new()),
        }
    }

    /// Returns the command with which the third node replaces the peer of node `index`.
    pub fn begin(&mut self, rig: &Rig, index: usize) -> String {
        let leaving = rig.site.nodes[1 - index].name;
        let format_move = |from, to| format!("module move {MODULE} --from {from} --to {to} --yes");
        self.remaining = (
            index,
            vec![format_move(SPARE, leaving), format_move(leaving, SPARE)],
        );
        format_move(leaving, SPARE)
    }

    /// Repeats the move as the manual describes, or reverses it. Returns true when both
    /// are complete.
    pub fn continue_moves(&mut self, rig: &Rig) -> bool {
        let (node, commands) = &mut self.remaining;
        if let Some(command) = commands.last() {
            rig.run_operator_command(*node, &["start", MODULE, "--no-wait"]);
            if rig.run_operator_command(
                *node,
                &Vec::from_iter(command.split(' ').chain(["--timeout", "30s"])),
            ) {
                commands.pop();
            }
        }
        commands.is_empty()
    }
}
