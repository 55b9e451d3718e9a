//! The settings that can change while a farm runs: servers, weights, priorities and rules.
//!
//! The membership map carries the parameters in force, so servers with different files still
//! distribute clients alike. New parameters take effect when all live servers have loaded them.

use super::limits;
use super::roster::Roster;
use super::settings::{Rule, Settings, hash_bytes};
use super::share::Shares;
use serde::{Deserialize, Serialize};

/// The settings that determine which server receives a new connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameters {
    /// The servers, with their weights or priorities.
    pub shares: Shares,
    /// The load-balancing rules, with empty names.
    pub rules: Vec<Rule>,
}

/// A previous set of load-balancing rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRules {
    pub rules: Vec<Rule>,
    /// The epoch of the last membership map that had these rules.
    pub epoch: u64,
}

impl Parameters {
    /// Returns the parameters that `settings` specify, with the servers numbered in their order.
    pub fn from_settings(settings: &Settings) -> Parameters {
        let without_name = |rule: &Rule| Rule {
            name: String::new(),
            ..rule.clone()
        };
        Parameters {
            shares: settings.build_bucket_assignment_table(),
            rules: settings.rules.iter().map(without_name).collect(),
        }
    }

    /// Like [`Parameters::from_settings`], but with the numbers of `roster`. Returns `None` if that
    /// lacks a server.
    pub fn from_settings_with_roster(settings: &Settings, roster: &Roster) -> Option<Parameters> {
        let listed = Roster::from_settings(settings);
        let Parameters { shares, rules } = Parameters::from_settings(settings);
        let shares = shares.renumber(|member| roster.find(listed.name(member)))?;
        Some(Parameters { shares, rules })
    }

    /// Returns a digest by which the servers compare their parameters. It covers the servers' names
    /// instead of their numbers.
    pub fn compute_digest(&self, roster: &Roster) -> u64 {
        let servers: Vec<(&str, u32)> = self
            .shares
            .entries()
            .map(|(member, value)| (roster.name(member), value))
            .collect();
        let content = (self.shares.mode(), servers, &self.rules);
        hash_bytes(&rmp_serde::to_vec(&content).expect("encoding into memory should not fail"))
    }

    /// Returns true if the parameters are valid for a roster of `servers` servers.
    pub fn is_valid(&self, servers: usize) -> bool {
        self.shares.is_valid(servers) && self.rules.len() <= limits::MAX_RULES
    }
}

impl Rule {
    /// Returns true if both rules apply to the same packets.
    pub fn has_same_traffic(&self, other: &Rule) -> bool {
        let aligned = Rule {
            name: other.name.clone(),
            affinity: other.affinity,
            ..self.clone()
        };
        aligned == *other
    }
}
