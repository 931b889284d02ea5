"""Counts that hardly depend on how busy the machine is: calls, flushes, bytes, CPU time for a fixed job.

CPU time and context switches are those of all nodes and mounts, without the program that works on the mount."""
import os, random, subprocess, threading

MIB = 1 << 20


def difference(cluster, job):
    """What the cluster used for job()."""
    before = cluster.usage()
    job()
    after = cluster.usage()
    return {name: after[name] - before[name] for name in after}


def write_file(path, mib):
    noise = os.urandom(8 * MIB)
    with open(path, "wb", buffering=0) as f:
        for i in range(mib):
            f.write(memoryview(noise)[i % 7 * MIB:][:MIB])
        os.fsync(f.fileno())


def read_file(path):
    buffer = bytearray(MIB)
    with open(path, "rb", buffering=0) as f:
        while f.readinto(buffer):
            pass


def drop_kernel_caches():
    os.sync()
    with open("/proc/sys/vm/drop_caches", "w") as f:
        f.write("3\n")


def counts(cluster, at, tarball):
    """Yields name and value of each count; `at` is an empty folder of a mount."""
    # This runs first, because the background work after large writes would otherwise be counted too.
    writes, data = 2_000, os.urandom(4096)
    fd = os.open(at / "log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)

    def append_and_sync():
        for _ in range(writes):
            os.write(fd, data)
            os.fsync(fd)
    used = difference(cluster, append_and_sync)
    os.close(fd)
    yield "disk_KiB_per_synced_4k_write", used["disk_bytes"] / writes / 1024
    yield "cpu_us_per_synced_4k_write", used["cpu_s"] * 1e6 / writes
    yield "switches_per_synced_4k_write", used["switches"] / writes

    def make_folders(of, count):
        os.mkdir(at / of)
        for i in range(count):
            os.mkdir(at / of / str(i))
    used = difference(cluster, lambda: make_folders("alone", writes))
    yield "cpu_us_per_mkdir", used["cpu_s"] * 1e6 / writes
    yield "switches_per_mkdir", used["switches"] / writes

    def make_folders_in_threads():
        threads = [threading.Thread(target=make_folders, args=("t%d" % k, writes // 4)) for k in range(8)]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
    used = difference(cluster, make_folders_in_threads)
    yield "log_flushes_per_command_8_threads", used["flushes"] / used["commands"]
    yield "cpu_us_per_command_8_threads", used["cpu_s"] * 1e6 / used["commands"]

    files = int(subprocess.run(["sh", "-c", "tar tf '%s' | wc -l" % tarball], capture_output=True, check=True).stdout)
    used = difference(cluster, lambda: subprocess.run(["tar", "xf", tarball, "-C", at], check=True))
    yield "commands_per_extracted_file", used["commands"] / files
    yield "queries_per_extracted_file", used["queries"] / files
    yield "requests_per_extracted_file", used["requests"] / files

    big, mib = at / "big", 512
    used = difference(cluster, lambda: write_file(big, mib))
    yield "core_s_per_GB_written", used["cpu_s"] / (mib * MIB / 1e9)
    yield "disk_bytes_per_byte_written", used["disk_bytes"] / (mib * MIB)
    drop_kernel_caches()
    used = difference(cluster, lambda: read_file(big))
    yield "core_s_per_GB_read", used["cpu_s"] / (mib * MIB / 1e9)

    blocks = random.Random(2).sample(range(mib * MIB // 4096), 20_000)
    fd = os.open(big, os.O_WRONLY)

    def write_at_random():
        for block in blocks:
            os.pwrite(fd, data, block * 4096)
        os.fsync(fd)
    used = difference(cluster, write_at_random)
    os.close(fd)
    yield "requests_per_4k_write", used["requests"] / len(blocks)
    yield "cpu_us_per_4k_write", used["cpu_s"] * 1e6 / len(blocks)
