//! Both copies compared in full, beside `b3sum` over the same two trees at once: each node hashes its own.

use super::Load;
use super::files::{LARGE, lay_out};
use super::resync::{go_cold, lay_tree};
use crate::hosts::run;
use crate::options::Column;
use crate::rig::Rig;
use crate::stats::{Aim, Bound, Metric, Readings, Reference};
use anyhow::{Context, Result};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const RATE: &str = "hashed";
const FILES: u64 = 50_000;

/// See the module.
pub struct Verify;

impl Load for Verify {
    fn about(&self) -> &'static str {
        "50,000 files of 4 KiB and one of 2 GiB compared by `understudy verify`, cold; peer: b3sum of both trees at once"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: RATE,
            unit: "MB/s",
        }]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [Aim::ours(
                RATE,
                Reference::To(Column::Peer),
                Bound::AtLeast(0.8),
            )]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours, Column::Peer]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        lay(rig, &rig.dir(column).join("tree"))?;
        if column == Column::Peer {
            lay(rig, &rig.path("peer-b").join("tree"))?;
        }
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        go_cold(rig)?;
        let start = Instant::now();
        if column == Column::Peer {
            let second = rig.path("peer-b");
            std::thread::scope(|scope| {
                let other = scope.spawn(|| b3sum(&second));
                b3sum(&rig.dir(column))?;
                other
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })?;
        } else {
            rig.pair.as_ref().context("no pair")?.verify(rig)?;
        }
        let bytes = (files(rig) * 4096 + size(rig)) as f64;
        Ok(Readings::from([(
            RATE,
            bytes / 1e6 / start.elapsed().as_secs_f64(),
        )]))
    }
}

fn files(rig: &Rig) -> u64 {
    rig.size(FILES, FILES / 100)
}

fn size(rig: &Rig) -> u64 {
    rig.size(2 << 30, 64 << 20)
}

fn lay(rig: &Rig, root: &Path) -> Result<()> {
    fs::create_dir(root)?;
    lay_tree(root, files(rig))?;
    lay_out(&root.join("large"), size(rig), LARGE).map(drop)
}

fn b3sum(root: &Path) -> Result<()> {
    let mut find = Command::new("sh");
    find.args([
        "-c",
        "find \"$1\" -type f -print0 | xargs -0 b3sum > /dev/null",
        "sh",
    ])
    .arg(root);
    run(&mut find)
        .map(drop)
        .context("b3sum: is it installed (apt-get install b3sum)?")
}
