//! What of a module's way is told to people who are not looking: only what matters, and only what lasts.

use super::{Level, Verdict};
use std::time::{Duration, Instant};

/// For so long something has to be the same: a failover or a swap with the short resync behind it is one piece of news.
const LASTING: Duration = Duration::from_secs(10);
/// What never comes to rest is told after so long, as it is then.
const RESTLESS: Duration = Duration::from_secs(60);

/// What happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// Another node serves it.
    Moved,
    /// It is served, and nobody could take over.
    Unprotected,
    /// Nobody serves it.
    Down,
    /// All is as it should be again.
    Solved,
    /// Somebody wants to see whether he is told.
    Test,
}

impl Incident {
    /// Stable.
    pub fn word(self) -> &'static str {
        match self {
            Incident::Moved => "moved",
            Incident::Unprotected => "unprotected",
            Incident::Down => "down",
            Incident::Solved => "solved",
            Incident::Test => "test",
        }
    }

    /// In one line, as the subject of a mail.
    pub fn title(self, module: &str, code: &str) -> String {
        match self {
            Incident::Down if code == "both_serve" => format!("{module} runs on both nodes"),
            Incident::Moved => format!("{module} runs on the other node"),
            Incident::Unprotected => format!("{module} runs, but no other node could take over"),
            Incident::Down => format!("{module} is down"),
            Incident::Solved => format!("{module} is well again"),
            Incident::Test => "notices of understudy arrive".into(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Seen {
    level: Level,
    place: String,
}

/// What was told last of one module, and what may be told next.
#[derive(Debug)]
pub struct Telling {
    told: Seen,
    next: Option<(Seen, Instant)>,
    differs: Option<Instant>,
}

impl Default for Telling {
    /// Nobody needs to be told that all is well.
    fn default() -> Telling {
        Telling {
            told: Seen {
                level: Level::Ok,
                place: String::new(),
            },
            next: None,
            differs: None,
        }
    }
}

impl Telling {
    /// It is so now. `place`: who serves; empty: nobody.
    pub fn see(&mut self, verdict: &Verdict, place: &str, now: Instant) -> Option<Incident> {
        if self.told.place.is_empty() {
            place.clone_into(&mut self.told.place);
        }
        // Who ordered that, or is about to begin, knows it.
        let expected = matches!(verdict.code.as_str(), "stopped" | "first_start");
        if expected {
            self.told.level = Level::Ok;
        }
        let place = if place.is_empty() {
            &self.told.place
        } else {
            place
        };
        let seen = Seen {
            level: verdict.level,
            place: place.to_owned(),
        };
        if expected || seen == self.told {
            (self.next, self.differs) = (None, None);
            return None;
        }
        let differs = *self.differs.get_or_insert(now);
        let since = match &self.next {
            Some((next, since)) if *next == seen => *since,
            _ => self.next.insert((seen.clone(), now)).1,
        };
        if now - since < LASTING && now - differs < RESTLESS {
            return None;
        }
        let news = match seen.level {
            Level::Critical => Incident::Down,
            _ if seen.place != self.told.place => Incident::Moved,
            Level::Warning => Incident::Unprotected,
            Level::Ok => Incident::Solved,
        };
        *self = Telling {
            told: seen,
            next: None,
            differs: None,
        };
        Some(news)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One look a second; what is told, and when.
    fn told(story: &[(u64, Level, &str, &str)]) -> Vec<(u64, &'static str)> {
        let (mut telling, begin, mut second, mut told) =
            (Telling::default(), Instant::now(), 0, Vec::new());
        for (seconds, level, code, place) in story {
            let verdict = Verdict {
                level: *level,
                code: (*code).into(),
                what: String::new(),
                lost: String::new(),
                todo: String::new(),
            };
            for _ in 0..*seconds {
                let news = telling.see(&verdict, place, begin + Duration::from_secs(second));
                told.extend(news.map(|news| (second, news.word())));
                second += 1;
            }
        }
        told
    }

    use Level::{Critical, Ok, Warning};

    #[test]
    fn a_failover_and_the_return_are_two_pieces_of_news() {
        let story = [
            (60, Ok, "in_sync", "a"),
            (3, Critical, "moving", ""),
            (3600, Warning, "peer_silent", "b"),
            (30, Warning, "catching_up", "b"),
            (60, Ok, "in_sync", "b"),
        ];
        assert_eq!(told(&story), [(73, "moved"), (3703, "solved")]);
    }

    #[test]
    fn a_swap_is_one_and_a_restart_in_place_none() {
        let swap = [
            (60, Ok, "in_sync", "a"),
            (1, Critical, "moving", ""),
            (2, Warning, "catching_up", "b"),
            (60, Ok, "in_sync", "b"),
        ];
        assert_eq!(told(&swap), [(73, "moved")]);
        assert_eq!(
            told(&[
                (60, Ok, "in_sync", "a"),
                (8, Critical, "moving", ""),
                (60, Ok, "in_sync", "a")
            ]),
            []
        );
    }

    #[test]
    fn down_and_up_again_where_it_was() {
        let story = [
            (20, Ok, "in_sync", "a"),
            (99, Critical, "gave_up", ""),
            (50, Warning, "catching_up", "a"),
            (50, Ok, "in_sync", "a"),
        ];
        assert_eq!(
            told(&story),
            [(30, "down"), (129, "unprotected"), (179, "solved")]
        );
    }

    #[test]
    fn an_order_is_no_news_and_what_never_rests_is() {
        assert_eq!(
            told(&[
                (20, Critical, "first_start", ""),
                (50, Ok, "in_sync", "a"),
                (99, Warning, "stopped", "")
            ]),
            []
        );
        let mut flaps = [
            (5, Warning, "peer_silent", "a"),
            (5, Critical, "moving", ""),
        ]
        .repeat(10);
        flaps.insert(0, (20, Ok, "in_sync", "a"));
        assert_eq!(told(&flaps)[0], (80, "unprotected"));
    }
}
