//! Combinations of one-way cuts among the nodes, the quorum and a client. The simulator and the
//! fault injection use the same ones.

use std::fmt;

/// One end of a link. A node is named by its role before the cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    Primary,
    Secondary,
    /// The witness, the tiebreaker or the fence device.
    Quorum,
    Client,
}

use Party::{Client, Primary, Quorum, Secondary};

/// The links from a sender to a receiver. The client and the quorum exchange nothing.
const LINKS: [(Party, Party); 10] = [
    (Primary, Secondary),
    (Secondary, Primary),
    (Primary, Quorum),
    (Quorum, Primary),
    (Secondary, Quorum),
    (Quorum, Secondary),
    (Primary, Client),
    (Client, Primary),
    (Secondary, Client),
    (Client, Secondary),
];

/// A set of links that drop all packets, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Cuts(u16);

impl Cuts {
    /// Returns all 1,024 combinations.
    pub fn list_all() -> Vec<Cuts> {
        (0..1 << LINKS.len()).map(Cuts).collect()
    }

    /// Returns the cuts of a node that drops all incoming packets.
    pub fn towards(node: Party) -> Cuts {
        let positions = (0..LINKS.len()).filter(|&position| LINKS[position].1 == node);
        Cuts(positions.map(|position| 1 << position).sum())
    }

    /// Returns a number that identifies the combination.
    pub fn id(self) -> u16 {
        self.0
    }

    /// Returns the sender and the receiver of each link that is cut.
    pub fn links(self) -> impl Iterator<Item = (Party, Party)> {
        let positions = (0..LINKS.len()).filter(move |position| self.0 >> position & 1 == 1);
        positions.map(|position| LINKS[position])
    }

    pub fn is_cut(self, from: Party, to: Party) -> bool {
        self.links().any(|link| link == (from, to))
    }

    /// Returns true if packets pass in both directions.
    pub fn is_connected(self, one: Party, other: Party) -> bool {
        !self.is_cut(one, other) && !self.is_cut(other, one)
    }

    /// Returns true if a link of `party` is cut.
    pub fn affects(self, party: Party) -> bool {
        self.links().any(|(from, to)| from == party || to == party)
    }

    /// Returns the node that must serve the client if the quorum is a witness and ARP passes, or
    /// `None` if neither must.
    pub fn required_server(self) -> Option<Party> {
        let server = if self.is_connected(Primary, Secondary) || self.is_connected(Primary, Quorum)
        {
            Primary
        } else if self.is_connected(Secondary, Quorum) {
            Secondary
        } else {
            return None;
        };
        self.is_connected(server, Client).then_some(server)
    }
}

impl fmt::Debug for Cuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let links = self.links().map(|(from, to)| format!("{from:?}→{to:?}"));
        write!(f, "[{}]", Vec::from_iter(links).join(" "))
    }
}
