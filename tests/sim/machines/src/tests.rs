//! Tests that simulated machines fail like real ones. A simulation is only as good as its fault model.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::mpsc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::{Hardware, Health, Link, Machine, elapsed, simulate};

const HOUR: Duration = Duration::from_secs(3600);

fn machine() -> Machine {
    Machine::new("machine", Hardware::default())
}

fn on<T: Send + 'static>(machine: Machine, work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, result) = mpsc::channel();
    machine.start(move || sender.send(work()).unwrap());
    result.recv().unwrap()
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

#[test]
fn a_seed_decides_the_order_of_threads_and_their_random_numbers() {
    let race = || {
        let (sender, results) = mpsc::channel();
        for number in 0..8 {
            let sender = sender.clone();
            let hashed = || Vec::from_iter(HashSet::<u8>::from_iter(0..20));
            std::thread::spawn(move || sender.send((number, (rand::random::<u64>(), hashed()))));
        }
        results.iter().take(8).collect::<(Vec<_>, Vec<_>)>()
    };
    let [first, again, other] = [1, 1, 2].map(|seed| simulate(seed, race));
    assert_eq!(first, again);
    assert!(first.0 != other.0 && first.1 != other.1);
}

#[test]
fn clock_runs_during_pause() {
    simulate(1, || {
        let fast = Machine::new(
            "fast",
            Hardware {
                clock_rate: 2.0,
                ..Hardware::default()
            },
        );
        on(fast, || sleep(2 * HOUR));
        assert_eq!(elapsed().as_secs(), 3600);
        let (sender, slept) = mpsc::channel();
        fast.start(move || {
            let start = Instant::now();
            sleep(4 * HOUR);
            sender.send(start.elapsed()).unwrap();
        });
        sleep(HOUR);
        fast.set_paused(true);
        assert!(slept.recv_timeout(9 * HOUR).is_err());
        fast.set_paused(false);
        assert_eq!((slept.recv().unwrap() + HOUR / 2).as_secs() / 3600, 20);
    });
}

#[test]
fn power_loss_tears_only_unflushed_writes() {
    let after = |seed, fail: fn(Machine)| {
        simulate(seed, move || {
            let machine = machine();
            on(machine, || {
                let file = File::create("/file").unwrap();
                file.write_all_at(&[1; 2048], 0).unwrap();
                file.sync_all().unwrap();
                File::open("/").unwrap().sync_all().unwrap();
                file.write_all_at(&[2; 1024], 0).unwrap();
                File::create("/new").unwrap().sync_all().unwrap();
            });
            fail(machine);
            let (bytes, has_new) = on(machine, || {
                (fs::read("/file").unwrap(), fs::exists("/new").unwrap())
            });
            assert_eq!(bytes[1024..], [1; 1024]);
            (bytes[0], bytes[512], has_new)
        })
    };
    let outcomes = |fail| BTreeSet::from_iter((0..200).map(|seed| after(seed, fail)));
    assert_eq!(outcomes(Machine::kill), [(2, 2, true)].into());
    assert_eq!(outcomes(Machine::cut_power).len(), 8);
}

#[test]
fn a_full_disk_takes_as_much_as_is_removed() {
    simulate(1, || {
        fs::write("/old", [1; 8192]).unwrap();
        Machine::current().unwrap().fill_disk(Some(0));
        assert_eq!(fs::write("/new", [1]).unwrap_err().kind(), ErrorKind::StorageFull);
        fs::remove_file("/old").unwrap();
        fs::write("/new", [1; 8192]).unwrap();
    });
}

#[test]
fn connections_notice_kills_but_not_power_loss() {
    async fn echo_of(server: Machine) -> TcpStream {
        server.start(move || {
            block_on(async {
                let listener = TcpListener::bind((server.address(), 7)).await.unwrap();
                let (mut from, mut to) = listener.accept().await.unwrap().0.into_split();
                tokio::io::copy(&mut from, &mut to).await.unwrap();
            });
        });
        TcpStream::connect((server.address(), 7)).await.unwrap()
    }
    simulate(1, || {
        block_on(async {
            let server = machine();
            let here = Machine::current().unwrap();
            let mut stream = echo_of(server).await;
            server.set_link(
                here,
                Link {
                    loss: 1.0,
                    ..Link::default()
                },
            );
            stream.write_u8(42).await.unwrap();
            assert!(timeout(HOUR, stream.read_u8()).await.is_err());
            server.set_link(here, Link::default());
            assert_eq!(stream.read_u8().await.unwrap(), 42);
            server.kill();
            assert_eq!(
                stream.read_u8().await.unwrap_err().kind(),
                ErrorKind::UnexpectedEof
            );
            let refused = TcpStream::connect((server.address(), 7)).await;
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);

            let mut stream = echo_of(server).await;
            server.cut_power();
            stream.write_u8(42).await.unwrap();
            assert!(timeout(HOUR, stream.read_u8()).await.is_err());
            server.start(|| ());
            assert_eq!(
                stream.read_u8().await.unwrap_err().kind(),
                ErrorKind::ConnectionReset
            );
        });
    });
}

#[test]
fn connections_share_an_uplink() {
    simulate(1, || {
        block_on(async {
            let server = machine();
            server.start(move || {
                block_on(async {
                    let listener = TcpListener::bind((server.address(), 7)).await.unwrap();
                    loop {
                        let (mut from, mut to) = listener.accept().await.unwrap().0.into_split();
                        tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
                    }
                });
            });
            Machine::current().unwrap().set_uplink(Some(2_000_000));
            let echo = async |length| {
                let mut stream = TcpStream::connect((server.address(), 7)).await.unwrap();
                stream.write_all(&vec![1; length]).await.unwrap();
                stream.read_exact(&mut vec![0; length]).await.unwrap();
                elapsed()
            };
            let (first, second, small) = tokio::join!(echo(500_000), echo(500_000), echo(1));
            assert!((3_900..4_200).contains(&first.as_millis()), "{first:?}");
            assert!((3_900..4_200).contains(&second.as_millis()), "{second:?}");
            assert!(small < Duration::from_millis(200), "{small:?}");
        });
    });
}

#[test]
fn a_volume_fails_hangs_fills_and_is_unmounted_on_its_own() {
    simulate(1, || {
        let volume = Machine::current().unwrap().add_volume("/mnt/a", 1 << 20);
        let device = |path| fs::metadata(path).unwrap().dev();
        let errno = |result: std::io::Result<()>| result.unwrap_err().raw_os_error().unwrap();
        let file = File::create("/mnt/a/file").unwrap();
        assert_ne!(device("/mnt/a"), device("/mnt"));
        assert_eq!(errno(fs::rename("/mnt/a/file", "/file")), libc::EXDEV);
        assert_eq!(errno(file.write_all_at(&vec![1; 2 << 20], 0)), libc::ENOSPC);

        volume.set_health(Health::Failed);
        assert_eq!(errno(file.write_all_at(b"x", 0)), libc::EIO);
        fs::write("/mnt/other", "x").unwrap();

        volume.set_health(Health::Hung);
        let reader = std::thread::spawn(|| fs::read("/mnt/a/file"));
        sleep(HOUR);
        assert!(!reader.is_finished());
        volume.set_health(Health::Working);
        reader.join().unwrap().unwrap();

        volume.set_mounted(false);
        assert_eq!(device("/mnt/a"), device("/mnt"));
        assert_eq!(fs::read_dir("/mnt/a").unwrap().count(), 0);
        file.write_all_at(b"x", 0).unwrap();
        volume.set_mounted(true);
        assert_eq!(fs::read("/mnt/a/file").unwrap(), b"x");
    });
}

#[test]
fn durability_needs_data_and_name_flushed() {
    simulate(1, || {
        let volume = Machine::current().unwrap().add_volume("/a", 1 << 20);
        let is_durable = |bytes: std::ops::Range<u64>| {
            let mut is_durable = false;
            volume.inspect(|file| is_durable = file.is_durable(bytes.clone()));
            is_durable
        };
        let file = File::create("/a/file").unwrap();
        file.write_all_at(b"ab", 0).unwrap();
        file.sync_all().unwrap();
        assert!(!is_durable(0..2));
        File::open("/a").unwrap().sync_all().unwrap();
        assert!(is_durable(0..2));
        volume.set_health(Health::FailingFlushes);
        file.write_all_at(b"c", 1).unwrap();
        file.sync_all().unwrap_err();
        assert!(is_durable(0..1) && !is_durable(0..2));
    });
}

#[test]
fn read_errors_change_no_byte() {
    simulate(1, || {
        let volume = Machine::current().unwrap().add_volume("/a", 1 << 20);
        fs::write("/a/file", "abc").unwrap();
        let file = File::open("/a/file").unwrap();
        let number = file.metadata().unwrap().ino();
        volume.make_unreadable(number, 2);
        file.read_exact_at(&mut [0; 2], 0).unwrap();
        assert!(!volume.was_flaw_read(number, 2));
        fs::read("/a/file").unwrap_err();
        assert!(volume.was_flaw_read(number, 2));
        volume.end_read_errors();
        assert_eq!(fs::read("/a/file").unwrap(), b"abc");
    });
}

#[test]
fn image_restores_flushed_files() {
    simulate(1, || {
        let volume = Machine::current().unwrap().add_volume("/a", 1 << 20);
        fs::write("/a/file", "old").unwrap();
        for path in ["/a/file", "/a"] {
            File::open(path).unwrap().sync_all().unwrap();
        }
        let image = volume.image();
        for path in ["/a/file", "/a/other"] {
            fs::write(path, "new").unwrap();
        }
        volume.restore(&image);
        assert_eq!(fs::read("/a/file").unwrap(), b"old");
        assert_eq!(fs::read_dir("/a").unwrap().count(), 1);
    });
}
