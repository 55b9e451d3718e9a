//! Converts keepalived's commands to module scripts.
//!
//! Module scripts run as root, so each command is wrapped to run as the user that keepalived chose.

use super::InstanceReader;
use super::parser::Statement;
use crate::import::draft::Application;
use crate::import::make_rendered_file;

/// The user that keepalived runs commands as if it exists and no other is configured.
const DEFAULT_USER: &str = "keepalived_script";

/// The user that runs a command, and its group unless that is the user's primary one.
#[derive(Clone, Copy)]
pub(super) struct Account<'a> {
    user: &'a str,
    group: Option<&'a str>,
}

impl<'a> Account<'a> {
    /// Consumes the words `USER [GROUP]` from position `index`.
    fn take(statement: &'a Statement, index: usize) -> Option<Account<'a>> {
        Some(Account {
            user: statement.take(index)?,
            group: statement.take(index + 1),
        })
    }

    /// Consumes `KEYWORD USER [GROUP]` in a block. If there are several, which a condition such as
    /// `@host` may select, a user other than root is preferred.
    pub(super) fn take_from_block(
        block: impl Iterator<Item = &'a Statement>,
        keyword: &str,
    ) -> Option<Account<'a>> {
        let candidates = block.filter_map(|inner| {
            let index = usize::from(inner.keyword().starts_with('@'));
            (inner.peek(index) == Some(keyword)).then_some((inner, index + 1))
        });
        let (statement, index) =
            candidates.max_by_key(|(inner, index)| inner.peek(*index) != Some("root"))?;
        Account::take(statement, index)
    }

    fn is_root(self) -> bool {
        self.user == "root" && self.group.is_none_or(|group| group == "root")
    }
}

/// A command from `keepalived.conf`.
pub(super) struct Command<'a> {
    pub(super) line: u32,
    /// The directive, for notes and comments.
    pub(super) origin: String,
    pub(super) text: String,
    /// The account that the directive names, if any.
    pub(super) account: Option<Account<'a>>,
}

impl<'a> Command<'a> {
    /// Consumes `notify_… COMMAND [USER [GROUP]]`.
    fn take(statement: &'a Statement) -> Option<Command<'a>> {
        Some(Command {
            line: statement.line,
            origin: statement.keyword().to_owned(),
            text: statement.take(1)?.to_owned(),
            account: Account::take(statement, 2),
        })
    }
}

impl<'a> InstanceReader<'a> {
    /// Creates a script at `path` that runs all `commands`, and fails if any of them does.
    pub(super) fn add_script(&mut self, path: &str, commands: &[Command<'a>]) {
        let is_single = commands.len() == 1;
        let mut text = format!("#!/bin/sh\n{}", if is_single { "" } else { "status=0\n" });
        for command in commands {
            let line = self.build_shell_command(path, command);
            text += &format!("# {} of keepalived.conf\n", command.origin);
            text += &if is_single {
                format!("{line}\n")
            } else {
                format!("(\n{line}\n) || status=$?\n")
            };
        }
        text += if is_single { "" } else { "exit \"$status\"\n" };
        self.files.push(make_rendered_file(path, text, true));
    }

    fn build_shell_command(&mut self, path: &str, command: &Command<'a>) -> String {
        let context = self.context;
        let mut add_note = |text: String| {
            self.notes
                .add_action_required_note(command.line, &command.origin, text);
        };
        let program = command.text.split_whitespace().next().unwrap_or_default();
        if command.text.contains('$') {
            add_note(format!(
                "`{path}` contains a `$`: replace it with its value from keepalived.conf"
            ));
        }
        if program.starts_with('/') && !(context.file_exists)(program) {
            add_note(format!(
                "{program} does not exist on this node: install it, or correct its path in the \
                 script `{path}`"
            ));
        } else if program.contains("/keepalived/") {
            add_note(format!(
                "{program} is needed on both nodes, but uninstalling keepalived may delete it: \
                 move it into the module's directory, and update its path in the script `{path}`"
            ));
        }
        let default = (context.user_exists)(DEFAULT_USER).then_some(Account {
            user: DEFAULT_USER,
            group: None,
        });
        let account = command.account.or(self.script_user).or(default);
        if let Some(Account { user, group }) = account.filter(|account| !account.is_root()) {
            if !(context.user_exists)(user) {
                add_note(format!(
                    "`{path}` runs it as {user}, which is not a user on this node: create the \
                     user on both nodes"
                ));
            }
            let user = quote(user);
            let group = group.map_or_else(|| format!("\"$(id -g -- {user})\""), quote);
            return format!(
                "cd / && exec setpriv --reuid {user} --regid {group} --clear-groups /bin/sh -c {}",
                quote(&command.text)
            );
        }
        if !program.starts_with('/') || !(context.is_writable_by_others)(program) {
            return command.text.clone();
        }
        let cause = format!("{program} runs as root, but another user can change it");
        if !self.has_script_security {
            add_note(format!(
                "{cause}: let only root write it and its directories"
            ));
            return command.text.clone();
        }
        add_note(format!(
            "{cause}, so `enable_script_security` forbids it: let only root write it and its \
             directories, then enable it in `{path}`"
        ));
        format!("echo {}; exit 1\n# {}", quote(&cause), command.text)
    }

    /// Converts the commands that keepalived runs on a change of role to the application's start
    /// and stop scripts.
    pub(super) fn convert_notify_scripts(&mut self, parts: &[&'a Statement]) {
        let (mut start, mut stop) = (Vec::new(), Vec::new());
        for part in parts {
            start.extend(part.find("notify_master").and_then(Command::take));
            let on_stop = ["notify_backup", "notify_fault", "notify_stop"];
            let mut on_stop = on_stop.into_iter().filter_map(|keyword| part.find(keyword));
            if let Some(first) = on_stop.next() {
                stop.extend(Command::take(first));
                for other in on_stop {
                    if (1..4).all(|index| other.peek(index) == first.peek(index)) {
                        let text = format!("`stop` already runs this for {}", first.keyword());
                        other.report_info(&mut self.notes, text);
                    } else {
                        let text = "a module has only one stop script: \
                                    move this script's actions into `stop`";
                        other.report_action(&mut self.notes, text);
                    }
                }
            }
            if let Some(notify) = part.find("notify") {
                start.extend(build_generic_command(part, notify, "MASTER"));
                stop.extend(build_generic_command(part, notify, "BACKUP"));
                self.notes.add_action_required_note(
                    notify.line,
                    "notify",
                    "`start` calls it with MASTER and `stop` with BACKUP, never with FAULT or \
                     STOP: check that this suffices, and that it exits with 0",
                );
            }
        }
        if start.is_empty() && stop.is_empty() {
            return;
        }
        for (path, commands) in [("start", start), ("stop", stop)] {
            if commands.is_empty() {
                let text = format!(
                    "keepalived.conf has no notify script to {path} the application, so the \
                     module's `{path}` script is empty: add the commands to it"
                );
                self.notes.add_action_required_note(0, path, text);
                let text = "#!/bin/sh\n# keepalived had no notify script for this state change.\n";
                self.files.push(make_rendered_file(path, text, true));
            } else {
                self.add_script(path, &commands);
            }
        }
        self.draft.application = Some(Application {
            start: "start",
            stop: "stop",
            ..Application::default()
        });
    }
}

/// Returns the `notify` command of `part` with the arguments that keepalived passes for `state`.
fn build_generic_command<'a>(
    part: &Statement,
    notify: &'a Statement,
    state: &str,
) -> Option<Command<'a>> {
    let (kind, default_priority) = if part.keyword() == "vrrp_sync_group" {
        ("GROUP", "0")
    } else {
        ("INSTANCE", "100")
    };
    let priority = part.find("priority").and_then(|inner| inner.peek(1));
    let (name, priority) = (
        quote(part.name()),
        quote(priority.unwrap_or(default_priority)),
    );
    let mut command = Command::take(notify)?;
    command.text += &format!(" {kind} {name} {state} {priority}");
    Some(command)
}

/// Quotes `text` as one word for the shell.
fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}
