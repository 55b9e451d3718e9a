//! Removes the privileges of the web process. Afterwards, it can use only its memory and the
//! sockets that it is given.

use crate::daemon::http::limits;
use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

/// The account that the packages create.
pub(super) const USER: &str = "understudy-web";
/// The user and group ID without that account. Distributions and systemd do not allocate it. Other
/// services share `nobody`, and could kill the process.
const FALLBACK_ID: u32 = 65_530;

/// The system calls that are permitted with any arguments.
const PERMITTED_CALLS: &[libc::c_long] = &[
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_close,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_read,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_restart_syscall,
    // After a fault, the standard library's handler restores the default action and returns.
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_yield,
    libc::SYS_shutdown,
    libc::SYS_write,
    libc::SYS_writev,
];

/// Confines the calling thread, which must be the only one.
pub(super) fn confine() -> io::Result<()> {
    let describe =
        |step: &str, err: &dyn Display| io::Error::other(format!("cannot {step}: {err}"));
    // The process name would otherwise be `exe`, from `/proc/self/exe`.
    let _ = thread::set_name(c"understudy-web");
    limit_resources().map_err(|err| describe("set its resource limits", &err))?;
    // NSS is not used, because a directory service may be down when the health URL is needed.
    let accounts = std::fs::read("/etc/passwd").unwrap_or_default();
    let (uid, gid) = select_ids(&String::from_utf8_lossy(&accounts));
    drop_privileges(Uid::from_raw(uid), Gid::from_raw(gid))
        .map_err(|err| describe(&format!("change to user ID {uid}"), &err))?;
    install_filter().map_err(|err| describe("install its seccomp filter", &err))
}

fn limit_resources() -> io::Result<()> {
    for (resource, limit) in [
        (Resource::As, limits::WEB_MEMORY_BYTES),
        (Resource::Nofile, limits::WEB_DESCRIPTORS),
        (Resource::Core, 0),
    ] {
        let inherited = process::getrlimit(resource).maximum.unwrap_or(u64::MAX);
        let [current, maximum] = [Some(limit.min(inherited)); 2];
        process::setrlimit(resource, Rlimit { current, maximum })?;
    }
    Ok(())
}

/// Returns the user and group ID, given the content of `/etc/passwd`.
fn select_ids(accounts: &str) -> (u32, u32) {
    let parse = |line: &str| {
        let mut fields = line.strip_prefix(USER)?.strip_prefix(':')?.split(':');
        // The kernel takes the largest ID to mean "unchanged".
        let parse_id = |text: &str| text.parse().ok().filter(|id| (1..u32::MAX).contains(id));
        Some((parse_id(fields.nth(1)?)?, parse_id(fields.next()?)?))
    };
    let found = accounts.lines().find_map(parse);
    found.unwrap_or((FALLBACK_ID, FALLBACK_ID))
}

fn drop_privileges(uid: Uid, gid: Gid) -> io::Result<()> {
    // A daemon that does not run as root cannot change the user.
    if process::geteuid().is_root() {
        // This fails for unknown capabilities, and in some containers. The set matters only for
        // `execve`, which the filter forbids.
        for bit in 0..u64::BITS {
            let capability = CapabilitySet::from_bits_retain(1 << bit);
            let _ = thread::remove_capability_from_bounding_set(capability);
        }
        thread::set_thread_groups(&[])?;
        thread::set_thread_res_gid(gid, gid, gid)?;
        thread::set_thread_res_uid(uid, uid, uid)?;
    }
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    thread::set_capabilities(None, none)?;
    // A change of user resets these two attributes.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(process::set_parent_process_death_signal(Some(
        Signal::KILL,
    ))?)
}

fn install_filter() -> Result<(), seccompiler::Error> {
    let build_rule = |argument, operator, value: libc::c_int| {
        let size = SeccompCmpArgLen::Dword;
        let condition = SeccompCondition::new(argument, size, operator, value as u64)?;
        SeccompRule::new(vec![condition])
    };
    let mut rules = BTreeMap::from_iter(PERMITTED_CALLS.iter().map(|&call| (call, Vec::new())));
    for (call, argument, forbidden_flag) in [
        (libc::SYS_mmap, 2, libc::PROT_EXEC),
        (libc::SYS_mprotect, 2, libc::PROT_EXEC),
        // With this flag, sending opens a connection.
        (libc::SYS_sendto, 3, libc::MSG_FASTOPEN),
        (libc::SYS_sendmsg, 2, libc::MSG_FASTOPEN),
    ] {
        let mask = SeccompCmpOp::MaskedEq(forbidden_flag as u64);
        rules.insert(call, vec![build_rule(argument, mask, 0)?]);
    }
    let queries = vec![
        build_rule(1, SeccompCmpOp::Eq, libc::F_GETFD)?,
        build_rule(1, SeccompCmpOp::Eq, libc::F_GETFL)?,
    ];
    rules.insert(libc::SYS_fcntl, queries);
    // Unlike killing the process, this error lets a newer C library fall back to an older call.
    let refusal = SeccompAction::Errno(libc::ENOSYS as u32);
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules, refusal, SeccompAction::Allow, architecture)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_privileged_account_is_not_used() {
        assert_eq!(select_ids("a:x:1:1\nunderstudy-web:x:7:8::/:"), (7, 8));
        for accounts in ["", "understudy-web2:x:7:8:", "understudy-web:x:0:8:"] {
            assert_eq!(select_ids(accounts), (FALLBACK_ID, FALLBACK_ID));
        }
    }

    #[test]
    fn filter_forbids_files_sockets_signals_and_programs() {
        let attempt = || {
            install_filter().unwrap();
            [
                std::fs::File::open("/").map(drop),
                std::net::UdpSocket::bind("127.0.0.1:0").map(drop),
                process::test_kill_process(process::getpid()).map_err(Into::into),
                std::process::Command::new("/bin/true").status().map(drop),
            ]
        };
        for outcome in std::thread::spawn(attempt).join().unwrap() {
            assert_eq!(outcome.unwrap_err().raw_os_error(), Some(libc::ENOSYS));
        }
    }
}
