//! Controls the units of an application on one node, while no module runs them.

use crate::operation::Operation;
use crate::wait::Progress;
use cluster_api::protect::{UnitAction, UnitReport};
use cluster_api::step::NodeStep;
use fsrepl_types::report::Failure;
use serde_json::Value;
use std::collections::BTreeSet;
use std::{fs, io, path::Path};

/// The directory in which `systemctl enable` creates its links.
const UNIT_DIRECTORY: &str = "/etc/systemd/system";

/// The state of each unit, in the order of the units.
pub(super) type States = Vec<UnitReport>;

/// Returns the enabled units of this machine. `systemctl list-unit-files` would omit instances.
pub(super) fn list_enabled_units() -> Result<BTreeSet<String>, Failure> {
    let list = || -> io::Result<_> {
        let mut units = BTreeSet::new();
        if !fs::exists(UNIT_DIRECTORY)? {
            return Ok(units);
        }
        for entry in fs::read_dir(UNIT_DIRECTORY)? {
            let path = entry?.path();
            if path.extension().is_some_and(|kind| kind == "wants") {
                for link in fs::read_dir(path)? {
                    units.insert(link?.file_name().to_string_lossy().into_owned());
                }
            }
        }
        Ok(units)
    };
    list().map_err(|err| Failure::from_io(format!("cannot list {UNIT_DIRECTORY}"), &err, ""))
}

/// Records for `unprotect` which of the `old` enabled units are now disabled.
pub fn record_disabled(state: &Path, module: &str, old: &BTreeSet<String>) -> Result<(), Failure> {
    let units = Vec::from_iter(old - &list_enabled_units()?).join("\n");
    fsrepl::os::durable::replace_file(&state.join(format!("{module}.disabled")), units.as_bytes())
        .map_err(|err| Failure::from_io("cannot record the disabled units", &err, ""))
}

pub(super) struct Services<'a> {
    pub operation: &'a Operation<'a>,
    pub node: &'a str,
    /// The units, in the order in which they start.
    pub units: &'a [String],
}

impl Services<'_> {
    fn control(&self, unit: &str, change: UnitAction) -> Result<UnitReport, Failure> {
        let unit = unit.to_owned();
        self.operation
            .request(Some(self.node), NodeStep::ControlUnit { unit, change })
    }

    fn begin_step(&self, verbs: &str) {
        let text = format!("{verbs} {} on {}", self.units.join(", "), self.node);
        self.operation.begin_step(text, Value::Null);
    }

    pub fn query(&self) -> Result<States, Failure> {
        self.units
            .iter()
            .map(|unit| self.control(unit, UnitAction::Query))
            .collect()
    }

    pub fn disable_and_stop(&self) -> Result<(), Failure> {
        self.operation.check_interruption()?;
        self.begin_step("disable and stop");
        for unit in self.units {
            self.control(unit, UnitAction::Disable)?;
        }
        // The second round catches a service that its socket has started again.
        for unit in self.units.iter().rev().chain(self.units) {
            self.operation.wait(self.operation.default_wait(), || {
                Ok(match self.control(unit, UnitAction::Stop)?.is_running {
                    true => Progress::Working(format!("{unit} has not stopped on {}", self.node)),
                    false => Progress::Done,
                })
            })?;
        }
        Ok(())
    }

    pub fn enable_and_start(&self) -> Result<(), Failure> {
        let wanted = UnitReport {
            is_enabled: true,
            is_running: true,
            ..UnitReport::default()
        };
        self.restore(&vec![wanted; self.units.len()])
    }

    /// Enables and starts the units that were enabled and running in `states`.
    pub fn restore(&self, states: &States) -> Result<(), Failure> {
        self.begin_step("have systemd run");
        let select = |test: fn(&UnitReport) -> bool| {
            let pairs = self.units.iter().zip(states);
            pairs
                .filter(move |(_, state)| test(state))
                .map(|(unit, _)| unit)
        };
        for unit in select(|state| state.is_enabled) {
            self.control(unit, UnitAction::Enable)?;
        }
        // The failure of one unit does not keep the others from starting.
        let results = Vec::from_iter(select(|state| state.is_running).map(|unit| self.start(unit)));
        results.into_iter().collect()
    }

    /// Enables those units of the local node that were enabled `before`. The scripts of a template
    /// may disable more than the listed units, such as helper services.
    pub fn enable_again(&self, before: &BTreeSet<String>) -> Result<(), Failure> {
        for unit in before.difference(&list_enabled_units()?) {
            let text = format!("enable {unit} on {}", self.node);
            self.operation.begin_step(text, Value::Null);
            self.control(unit, UnitAction::Enable)?;
        }
        Ok(())
    }

    /// Enables the units that [`record_disabled`] has recorded on this node, if any.
    pub fn enable_recorded(&self, state: &Path, module: &str) -> Result<(), Failure> {
        let path = state.join(format!("{module}.disabled"));
        match fs::read_to_string(&path).and_then(|text| fs::remove_file(&path).map(|()| text)) {
            Ok(text) => self.enable_again(&text.lines().map(str::to_owned).collect()),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(err) => Err(Failure::from_io("cannot list the disabled units", &err, "")),
        }
    }

    fn start(&self, unit: &str) -> Result<(), Failure> {
        self.control(unit, UnitAction::Start)?;
        let assess = || {
            let report = self.control(unit, UnitAction::Query)?;
            Ok(match report.failure {
                _ if report.is_busy => {
                    Progress::Working(format!("{unit} has not started on {}", self.node))
                }
                Some(failure) => Progress::Failed(format!("{failure} on {}", self.node)),
                None => Progress::Done,
            })
        };
        self.operation
            .wait(self.operation.default_wait(), assess)
            .map(drop)
    }
}
