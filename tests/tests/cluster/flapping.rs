//! The link between the nodes comes and goes, both reach the witness: the application stays where it is, whatever moment of a loss
//! or of a resync the next cut meets.

use crate::{LIMIT, WORK};
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

/// Cuts.
const TIMES: usize = 15;

#[test]
fn roles_do_not_move() {
    scenario("c-flapping", LIMIT * 2, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.clients("c-flapping"), site.watch());
        clients.wait_by("a", 200, WORK);
        let application = site.nodes[0].application();
        for time in 0..TIMES {
            site.cut_between(0, true);
            match time % 3 {
                // Over before anybody notices.
                0 => {}
                // Noticed, and healed at once.
                1 => drop(site.nodes[0].wait_phase("Alone", WORK)),
                // The application goes on alone for a while.
                _ => {
                    site.nodes[0].wait_phase("Alone", WORK);
                    clients.wait_by("a", 50, WORK);
                }
            }
            site.cut_between(0, false);
            match time % 4 {
                0 => clients.wait_by("a", 20, WORK),
                // As soon as it follows. A short resync may be over before anybody looks, and an unnoticed cut brings none.
                1 => drop(site.nodes[1].wait_state("SECOND", WORK)),
                2 => drop(site.nodes[1].wait_phase("Second", WORK)),
                // The next cut comes at once.
                _ => {}
            }
        }
        site.wait_roles(0);
        clients.wait_by("a", 200, WORK);
        assert_eq!(
            site.nodes[0].application(),
            application,
            "the application was stopped"
        );
        assert_eq!(clients.tally().by.len(), 1, "only the primary acknowledged");
        site.judge(0, clients, Some(watch));
    });
}
