//! The module's engines: starting them, finding those of an earlier daemon, and what they say.

use super::super::mailbox::Mail;
use super::{GONE, Mirror};
use crate::controller::{Input, Report};
use crate::daemon::node::runs_another;
use crate::engine::{Ended, EngineSpec, Group, News, RoleSpec, SPEC_SCHEMA};
use crate::failover::Event;
use crate::module::systemd::Systemd;
use fsrepl::node::api::{Confirmed, Request, View};
use fsrepl::report::{Cause, State};
use std::time::{Duration, Instant};

impl Mirror {
    /// One for each directory; `role`: what the one at that place is. Why not, if not.
    pub(super) fn start_engine(
        &mut self,
        role: impl Fn(&Mirror, usize) -> RoleSpec,
    ) -> Result<(), String> {
        if !self.application_is_gone() {
            return Err("what ran on its directory does not end".into());
        }
        let specs: Vec<EngineSpec> = (0..self.module.replicate.len())
            .map(|place| self.spec(place, role(self, place)))
            .collect();
        let (number, news) = self.news_of_next();
        let engine = Group::start(&self.node.home, &specs, self.directory_names(), news)
            .map_err(|failure| failure.to_string())?;
        self.engine_outdated = false;
        self.has_engines(engine.pids());
        self.engine = Some((number, engine));
        self.view = None;
        Ok(())
    }

    fn news_of_next(&mut self) -> (u64, impl Fn(News) + Send + Sync + 'static) {
        self.counter += 1;
        let (number, mailbox) = (self.counter, self.mailbox.clone());
        (number, move |news| {
            drop(mailbox.send(Mail::Engine(number, news)))
        })
    }

    /// They live on when the daemon's unit is stopped or started anew.
    fn has_engines(&self, pids: Vec<u32>) {
        self.engine_pids.lock().clone_from(&pids);
        let (Some(systemd), name) = (Systemd::detect(), self.module.name.clone()) else {
            return;
        };
        let moved = move || {
            systemd.move_out(&name, &pids).unwrap_or_else(|why| {
                tracing::debug!(module = name, why, "engines stay in the daemon's unit")
            })
        };
        // Nothing depends on it.
        let _ = std::thread::Builder::new()
            .name("move-out".into())
            .spawn(moved);
    }

    fn directory_names(&self) -> Vec<String> {
        self.module
            .replicate
            .iter()
            .map(|replicate| replicate.name.clone())
            .collect()
    }

    fn spec(&self, place: usize, role: RoleSpec) -> EngineSpec {
        let (node, module) = (&self.node, &self.module);
        let replicate = &module.replicate[place];
        EngineSpec {
            schema: SPEC_SCHEMA,
            module: module.name.clone(),
            engines: module.engines(),
            place,
            write_order: module.replicate.len() > 1,
            cluster: node.cluster.name.clone(),
            me: node.me,
            me_serial: node.cluster.serial_of(node.me),
            me_name: node.cluster.name_of(node.me).to_owned(),
            peer: self.peer,
            peer_name: node.cluster.name_of(self.peer).to_owned(),
            peer_addresses: node.addresses_of(self.peer, |_| true),
            replication_addresses: node.addresses_of(self.peer, |network| network.replication),
            key_file: node.cluster.key_file.clone(),
            quorum: node.quorum(),
            fence: node.cluster.arbitrating_fence().cloned(),
            profile: node.cluster.profile,
            directory: replicate.directory.clone(),
            exclude: replicate.exclude.clone(),
            durable: module.ack == fsrepl::node::options::Ack::Disk,
            ack: Some(module.ack),
            low_latency: module.low_latency,
            transport: module.transport,
            idmap: module.idmap,
            // The module's, shared by its directories; 0 would be no limit.
            resync_max_rate: module
                .resync_max_rate
                .map(|rate| (rate / module.replicate.len() as u64).max(1)),
            // Kept states of several directories would be of different moments.
            keep_budget: if module.replicate.len() > 1 {
                Some(0)
            } else {
                module.keep_budget
            },
            role,
        }
    }

    /// Engines that live since before the quorum of now have to ask it as well.
    fn tell_quorum(&self) {
        let fence = self.node.cluster.arbitrating_fence();
        for engine in self.module.engines() {
            match self
                .node
                .home
                .tell_quorum(&engine, &self.node.quorum(), fence)
            {
                Err(why) if why.kind() != std::io::ErrorKind::NotFound => {
                    tracing::warn!(engine, %why, "if it runs, it asks the quorum that it was started with until the next swap");
                }
                _ => {}
            }
        }
    }

    /// What lives from the time of an earlier daemon is taken as it is; else the replica is read.
    pub(super) fn begin(&mut self) {
        self.tell_quorum();
        let (number, news) = self.news_of_next();
        let Some((engine, view)) = Group::find(
            &self.node.home,
            &self.module.engines(),
            self.directory_names(),
            news,
        ) else {
            return self.drop_found();
        };
        self.engine_outdated = engine.pids().into_iter().any(runs_another);
        self.has_engines(engine.pids());
        self.engine = Some((number, engine));
        self.view = Some(view.clone());
        if view.over {
            // What an earlier daemon had ended is no use to this one.
            return self.drop_found();
        }
        self.disk.see(&view);
        self.drive(Input::Stored(self.disk.stored()));
        let application = view.is_primary() && view.serving && self.app.adopt();
        if application {
            self.stale.adopt();
        }
        self.drive(Input::Found(report(&view), application));
        if self.controller.addressed()
            && let Err(why) = self.acquire(self.controller.purpose().into())
        {
            tracing::error!(module = self.module.name, %why, "the virtual address cannot be taken");
        }
        self.checks.application(application);
        self.track_verify(view.verifying);
    }

    fn track_verify(&mut self, is_verifying: bool) {
        if self.controller.machine().view().is_verifying != is_verifying {
            self.feed(Event::Verifying(is_verifying));
        }
    }

    /// An application without an engine that serves is of no use to anybody: it goes, with what there is of an engine.
    fn drop_found(&mut self) {
        if self.app.adopt() {
            self.app.kill(self.controller.purpose().into());
        }
        self.release_addresses(self.controller.purpose().into());
        self.stop_engine();
        self.drive(Input::Stored(self.disk.stored()));
    }

    /// Without its engine an application must not run: it would find the bare directory beneath the mount, and what it writes
    /// there would be acknowledged and lost. Kills it, and waits a little. True: nothing of it runs.
    pub(super) fn application_is_gone(&mut self) -> bool {
        if self.engine.is_some() || !self.app.is_running() {
            return true;
        }
        self.app.kill(self.controller.purpose().into());
        let until = Instant::now() + GONE;
        while self.app.is_running() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(2));
        }
        !self.app.is_running()
    }

    pub(super) fn news(&mut self, number: u64, news: News) {
        if self
            .engine
            .as_ref()
            .is_none_or(|(current, _)| *current != number)
        {
            return;
        }
        match news {
            News::View(view) => {
                if self.disk.see(&view) {
                    self.drive(Input::Stored(self.disk.stored()));
                }
                let report = report(&view);
                let known = self.view.take().map_or_else(Vec::new, |view| view.told);
                for told in view.told.iter().filter(|told| !known.contains(told)) {
                    self.status_store
                        .note(&self.module.name, &told.text, &told.code);
                }
                let is_verifying = view.verifying;
                self.view = Some(*view);
                self.drive(Input::Engine(report));
                self.track_verify(is_verifying);
            }
            News::Ended(ended) => {
                (self.engine, self.view) = (None, None);
                self.read_disk();
                self.drive(Input::Stored(self.disk.stored()));
                self.drive(Input::EngineEnded(match ended {
                    Ended::Clean => None,
                    Ended::Failed(cause, why) => Some((cause, why)),
                }));
            }
        }
    }

    /// The other node's engine has come up to follow: this one need not wait for its next attempt to connect.
    pub(super) fn dial(&self) {
        let (run, engines) = (self.node.home.run.clone(), self.module.engines());
        self.node.outboxes.work(move || {
            for engine in engines {
                if let Err(why) = crate::engine::call::<Confirmed>(&run, &engine, &Request::Dial {})
                {
                    tracing::debug!(engine, %why, "the engine connects in its own time");
                }
            }
        });
    }

    /// As if it had been started and had died.
    pub(super) fn not_started(why: String) -> Input {
        Input::EngineEnded(Some((Cause::Failed, why)))
    }
}

/// As the controller wants to know it.
fn report(view: &View) -> Report {
    Report {
        primary: view.is_primary(),
        serving: view.serving,
        session: view.session,
        in_sync: view.in_sync,
        alone: view.state == State::Alone,
        holding: view.holding.as_ref().map(|holding| holding.reason.clone()),
        ending: view.ending(),
        refused: view.follow_refused(),
        left: !view.is_primary() && view.reason_code == "primary_left",
        reason: view.reason.clone(),
    }
}
