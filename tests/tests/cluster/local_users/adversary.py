"""An unprivileged user who owns the replicated directory and its parents.

Usage: adversary.py HOME BACKUP SEED [ACTION...]

Runs random actions in child processes, which the product may kill. HOME/app/data is the replicated
directory, in which only `user` is modified. BACKUP is the copy of `user` in a backup. The name of each
action that takes effect is appended to HOME/log.
"""
import ctypes, fcntl, mmap, os, random, signal, sys, time

HOME, BACKUP, SEED, *SELECTED = sys.argv[1:]
DATA = f"{HOME}/app/data"
AT_FDCWD, RENAME_EXCHANGE = -100, 2
LIFETIME_SECONDS = 3600
libc = ctypes.CDLL(None, use_errno=True)


def log(event):
    with open(f"{HOME}/log", "a") as file:
        print(event, file=file)


def exchange_twice(first, second, pause):
    for _ in range(2):
        if libc.renameat2(AT_FDCWD, first.encode(), AT_FDCWD, second.encode(), RENAME_EXCHANGE):
            raise OSError(ctypes.get_errno(), first)
        time.sleep(random.uniform(0, pause))


def open_file():
    return os.open(f"{DATA}/user/file{random.randrange(4)}", os.O_RDONLY)


def enter():
    os.chdir(f"{DATA}/user")


def lock():
    fcntl.flock(os.open(DATA, os.O_RDONLY), fcntl.LOCK_EX)
    fcntl.lockf(open_file(), fcntl.LOCK_SH)


def map_file():
    return mmap.mmap(open_file(), 0, prot=mmap.PROT_READ)


def lease():
    signal.signal(signal.SIGIO, signal.SIG_IGN)
    fcntl.fcntl(open_file(), fcntl.F_SETLEASE, random.choice([fcntl.F_RDLCK, fcntl.F_WRLCK]))


def write():
    os.write(os.open(f"{DATA}/user/file{random.randrange(4)}", os.O_WRONLY), random.randbytes(99))


def run_program():
    os.execv(f"{DATA}/user/sleep", ["sleep", "0.5"])


def mount_inside():
    script = f"mount -t tmpfs none {DATA}/user && cd {DATA}/user && exec sleep 0.5"
    os.execvp("unshare", ["unshare", "--map-root-user", "--mount", "sh", "-c", script])


def exchange_entries():
    base, name = random.choice([f"{DATA}/user", BACKUP]), random.choice(["dir", "text"])
    for _ in range(20):
        exchange_twice(f"{base}/{name}", f"{base}/{name}.link", 0.005)


def attack_metadata():
    for _ in range(200):
        try:
            return os.rename(f"{DATA}/.understudy", f"{DATA}/stolen")
        except OSError:
            time.sleep(0.002)
    raise PermissionError


def move_parent():
    """Runs only on request, until HOME/moving is removed, and leaves everything in its place."""
    while os.path.exists(f"{HOME}/moving"):
        exchange_twice(f"{HOME}/app", f"{HOME}/decoy{random.randrange(3)}", random.choice([0.0002, 0.02]))
        time.sleep(random.choice([0, 0, 0.05]))


def run_forever(actions):
    deadline, children = time.monotonic() + LIFETIME_SECONDS, 0
    while time.monotonic() < deadline:
        if children == 4:
            os.wait()
            children -= 1
        action, seed = random.choice(actions), random.random()
        if os.fork() == 0:
            try:
                random.seed(seed)
                held = action()
                log(action.__name__)
                time.sleep(random.random())
                del held
            finally:
                os._exit(0)
        children += 1
        time.sleep(0.02)


random.seed(SEED)
if SELECTED == ["move_parent"]:
    move_parent()
else:
    run_forever(
        [globals()[name] for name in SELECTED]
        or [enter, lock, map_file, lease, write, run_program, mount_inside, exchange_entries, attack_metadata]
    )
