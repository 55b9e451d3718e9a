//! A year of random administration. After each step, either the status names the difference or the
//! client sees the same after a switchover. After `align` and its advice, it always does.

use super::super::{Machine, Pair};
use super::{follow_advice, read_plan};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;
use tests::rng::{Rng, choose_and_print_seed};

const WEEKS: u64 = 52;
/// The number of times that an administrator repeats `align` after following its advice.
const MAX_ALIGN_ROUNDS: usize = 5;

/// Prints everything on its host that the server depends on. It is added after `protect`, so that
/// the module declares none of it.
const ADD_VIEW: &str = r#"mkdir -p /etc/site /etc/certs /var/lib/elsewhere
cat > /usr/lib/shop/view <<'END'
grep -Rs . /etc/site /etc/certs /usr/share/plugins /var/lib/elsewhere /usr/local/bin | sort
find /etc/site -type f -printf '%p %u %m\n' | sort
for user in $(getent passwd | grep -o '^staff[0-9]*' | sort); do
    id $user; getent passwd $user; getent shadow $user | cut -d : -f 2
done
run-parts --list /etc/cron.daily | grep job
END"#;

const INSTALL: &str = r#"set -e
mkdir -p /srv/shop /srv/repo /usr/lib/shop; echo orders > /srv/shop/orders
cat > /usr/lib/shop/serve <<'END'
use IO::Socket::INET;
my $port = IO::Socket::INET->new(LocalPort => 7000, Listen => 9, ReuseAddr => 1) or die $!;
$SIG{PIPE} = "IGNORE";
while (my $client = $port->accept) { print $client `sh /usr/lib/shop/view`, "end\n" if <$client> }
END
printf '[Service]\nExecStart=/usr/bin/perl /usr/lib/shop/serve
[Install]\nWantedBy=multi-user.target\n' > /etc/systemd/system/shop.service
echo 'deb [trusted=yes] file:/srv/repo ./' > /etc/apt/sources.list
echo 'APT::Get::Assume-Yes "1";' > /etc/apt/apt.conf.d/tests
systemctl daemon-reload; systemctl enable --now shop"#;

/// Publishes version `$WEEK` of the package `plugin$N`, which has a configuration file.
const PUBLISH: &str = r#"root=/tmp/package; rm -rf $root
mkdir -p $root/DEBIAN $root/etc/site $root/usr/share/plugins; cd $root
echo $WEEK | tee usr/share/plugins/$N > etc/site/plugin$N
echo /etc/site/plugin$N > DEBIAN/conffiles
printf 'Package: plugin%s\nVersion: %s\nArchitecture: all\nMaintainer: x\nDescription: x\n' \
    $N $WEEK > DEBIAN/control
cd /srv/repo; dpkg-deb -Znone --build $root $N.deb > /dev/null
for file in *.deb; do
    dpkg-deb --field $file; echo "Filename: ./$file"; stat -c 'Size: %s' $file
    printf 'SHA256: %s\n\n' $(sha256sum < $file | cut -c -64)
done > Packages
apt-get update -qq"#;

/// One action. `$N` selects one of a few objects, so that later actions meet earlier ones.
#[derive(Clone, Copy)]
struct Action {
    command: &'static str,
    /// A text by which the status must name any resulting difference.
    name: &'static str,
}

const INSTALL_OR_UPGRADE: Action = Action {
    command: "apt-get install -qq plugin$N",
    name: "package:plugin",
};

const ACTIONS: &[Action] = &[
    INSTALL_OR_UPGRADE,
    INSTALL_OR_UPGRADE,
    Action {
        command: "head -c 12 /dev/urandom | base64 > /etc/certs/$WEEK.pem
                  ln -sf $WEEK.pem /etc/certs/live$N",
        name: "/etc/certs/",
    },
    Action {
        command: "echo $WEEK >> /etc/site/settings$N",
        name: "/etc/site/settings",
    },
    Action {
        command: "touch /etc/site/settings$N; chmod 6$((WEEK % 5))0 /etc/site/settings$N",
        name: "/etc/site/settings",
    },
    Action {
        command: "rm -f /etc/site/settings$N",
        name: "/etc/site/settings",
    },
    Action {
        command: "id staff$N || useradd staff$N; echo staff$N:pass$WEEK | chpasswd",
        name: ":staff",
    },
    Action {
        command: "id staff$N || useradd staff$N; groupadd team$WEEK
                  usermod --groups team$WEEK --shell /bin/bash staff$N",
        name: ":staff",
    },
    Action {
        command: "echo : $WEEK | install /dev/stdin /etc/cron.daily/job$N",
        name: "/etc/cron.daily/job",
    },
    Action {
        command: "echo : $WEEK | install /dev/stdin /usr/local/bin/tool$N",
        name: "/usr/local/bin/tool",
    },
];

/// The control of the checker: a change that the comparison cannot see.
const UNSEEN: &str = "echo changed > /var/lib/elsewhere/file";

struct Site {
    pair: Pair,
    module: &'static str,
    primary: usize,
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command("systemctl disable --now postgresql");
        node.run_shell_command(INSTALL);
    }
    pair.nodes[0].run_shell_command(
        "understudy protect shop --address 10.0.0.100 --directory /srv/shop --replace node2 --yes",
    );
    for node in &pair.nodes {
        node.run_shell_command(ADD_VIEW);
    }
    let mut site = Site {
        pair,
        module: "shop",
        primary: 0,
    };

    let mut rng = Rng::new(choose_and_print_seed("year"));
    let mut named_count = 0;
    for week in 1..=WEEKS {
        named_count += u64::from(site.administer(&mut rng, week));
    }
    eprintln!("{named_count} of {WEEKS} steps changed the client's view, and were named");
    assert!(named_count > WEEKS / 4);

    site.pair.nodes[site.primary].run_shell_command(UNSEEN);
    let (has_changed, warning) = site.switch_over();
    assert!(has_changed && !warning.contains("elsewhere"));
}

/// Moves the first server into the system `box` with the command `protect`, and administers that.
/// The client must never see a difference, although nothing is aligned.
pub fn administer_system(pair: Pair, protect: &str) {
    for command in [INSTALL, ADD_VIEW, protect] {
        pair.nodes[0].run_shell_command(command);
    }
    let mut site = Site {
        pair,
        module: "box",
        primary: 0,
    };

    let mut rng = Rng::new(choose_and_print_seed("year"));
    let mut visible_count = 0;
    for week in 1..=WEEKS {
        let action = rng.pick(ACTIONS);
        let mut script = format!("set -e; WEEK={week} N={}\n", rng.random_below(3));
        if action.name == INSTALL_OR_UPGRADE.name {
            script += &format!("{PUBLISH}\n");
        }
        let script = (script + action.command).replace('\'', r"'\''");

        let before = site.read_view();
        let node = &site.pair.nodes[site.primary];
        node.run_shell_command(&format!("understudy exec box sh -c '{script}'"));
        let after = site.read_view();
        visible_count += u64::from(after != before);

        if rng.one_in(8) {
            let rebooted = rng.pick(&[0, 1]);
            site.pair.nodes[rebooted].reboot();
            site.primary = 1 - rebooted;
        }
        site.switch_over();
        assert_eq!(site.read_view(), after, "week {week}");
    }
    eprintln!("{visible_count} of {WEEKS} steps changed the client's view, and all followed");
    assert!(visible_count > WEEKS / 2);
}

impl Site {
    /// Performs one random action, and returns true if a client noticed it in a switchover.
    fn administer(&mut self, rng: &mut Rng, week: u64) -> bool {
        let action = rng.pick(ACTIONS);
        let variables = format!("set -e; WEEK={week} N={}\n", rng.random_below(3));
        let right = rng.pick(&[0, 1]);
        let is_on_both = rng.one_in(3);
        eprintln!(
            "{variables}on {right}, both: {is_on_both}: {}",
            action.command
        );

        for (index, node) in self.pair.nodes.iter().enumerate() {
            if action.name == INSTALL_OR_UPGRADE.name {
                node.run_shell_command(&format!("{variables}{PUBLISH}"));
            }
            if index == right || is_on_both {
                node.run_shell_command(&format!("{variables}{}", action.command));
            }
        }
        if rng.one_in(8) {
            let rebooted = rng.pick(&[0, 1]);
            self.pair.nodes[rebooted].reboot();
            self.primary = 1 - rebooted;
        }

        let (has_changed, warning) = self.switch_over();
        if has_changed {
            assert!(warning.contains(action.name), "week {week}: {warning}");
            let search = format!("understudy status --json | grep -F '{}'", action.name);
            self.pair.nodes[self.primary].wait_for_shell_command(&search);
        }

        let nodes = &self.pair.nodes;
        align_with_advice(&nodes[right], &nodes[1 - right]);
        if has_changed {
            assert!(!self.switch_over().0, "week {week}: align has not helped");
        }
        has_changed
    }

    /// Returns whether the client's view has changed, and what `swap` has printed.
    fn switch_over(&mut self) -> (bool, String) {
        self.pair.wait_in_sync(self.primary);
        let before = self.read_view();
        let swap = format!("understudy swap {}", self.module);
        let output = self.pair.nodes[0].run_shell_command(&swap);
        self.primary = 1 - self.primary;
        self.pair.wait_in_sync(self.primary);
        (self.read_view() != before, output)
    }

    fn read_view(&self) -> String {
        let request = "exec 3<> /dev/tcp/10.0.0.100/7000; echo >&3; cat <&3";
        let view = self.pair.hub.run(["bash", "-ec", request]);
        assert!(view.ends_with("end\n"), "{view}");
        view
    }
}

/// Does what the plan says until nothing remains, as an administrator who trusts `source` would.
fn align_with_advice(source: &Machine, target: &Machine) {
    const ALIGN: &str = "understudy align --yes --while-serving";
    for _ in 0..MAX_ALIGN_ROUNDS {
        let plan = read_plan(source);
        let remaining = plan["remaining"].as_array().unwrap();
        if remaining.is_empty() && plan["changes"].as_array().unwrap().is_empty() {
            return;
        }

        source.run_shell_command(ALIGN);
        for item in remaining {
            let name = item["name"].as_str().unwrap();
            let action = item["action"].as_str().unwrap();
            if action.contains("--both") {
                source.run_shell_command(&format!("{ALIGN} --both {name}"));
            } else if action.starts_with("name it") {
                source.run_shell_command(&format!("{ALIGN} {name}"));
            } else if action == "upgrade both nodes" {
                target.run_shell_command(&name.replace("package:", "apt-get install -qq "));
            }
        }
        follow_advice(source, target);
    }
    panic!("differences remain: {}", read_plan(source));
}
