//! Tests when a silent session is ended, and when its silence is only recorded.

use std::assert_matches;

use super::*;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn contact(silent_ms: u64, connection: Option<ClientConnection>) -> Contact {
    let (nudges, _) = mpsc::channel(1);
    Contact {
        trust: Default::default(),
        at: Instant::now() - ms(silent_ms),
        is_direct: connection.is_some(),
        connection,
        ended_at: None,
        nudges: nudges.downgrade(),
        asked: InodeNumber(0),
    }
}

fn noted(ms: u64) -> RecordedSilence {
    RecordedSilence {
        now_ms: ms,
        carried_ms: ms,
    }
}

fn usual_action(contact: Option<&mut Contact>, noted: RecordedSilence, leading: Duration) -> SilenceAction {
    silence_action(contact, noted, leading, SESSION_TIMEOUT_MS)
}

#[test]
fn lock_timeout_is_at_least_eviction_time() {
    let usual = ClusterSettings::default();
    assert_eq!(lock_timeout_ms(usual), SESSION_TIMEOUT_MS);
    assert_eq!(lock_timeout_ms(usual.with(Setting::LockTimeoutS, 20)), 20_000);
    assert_eq!(lock_timeout_ms(usual.with(Setting::LockTimeoutS, 3)), 15_000);
}

#[test]
fn lock_timeout_leaves_locks_dormant() {
    let action = |silent_ms| {
        silence_action(
            Some(&mut contact(silent_ms, None)),
            noted(10_000),
            ms(600_000),
            15_000,
        )
    };
    assert_eq!(action(12_000), SilenceAction::Ignore);
    // Only this reason makes the session expire, so that the mount can reclaim its locks.
    assert_eq!(action(15_500), SilenceAction::End(SILENT));
}

#[test]
fn lock_timeout_spans_leaders() {
    let ends = |carried_ms, leading_ms, timeout_ms| {
        silence_action(None, noted(carried_ms), ms(leading_ms), timeout_ms) == SilenceAction::End(SILENT)
    };
    assert!(ends(20_000, 15_500, 30_000) && !ends(10_000, 15_500, 30_000));
    // The leader has died with the mount.
    assert!(ends(0, 15_500, 15_000));
    // An idle mount may find the new leader only with its next keep-alive.
    assert!(!ends(0, 2 * KEEP_ALIVE_INTERVAL_MS, 3_000));
}

#[test]
fn a_silence_continues_under_the_next_leader() {
    // The client is dead, and none of these leaders, each of which leads for 25 s, has heard from it.
    let (mut now_ms, mut past_ms) = (0, 0);
    let ended_after_ms = 'over: loop {
        let carried_ms = now_ms;
        for leading_ms in (0..25_000).step_by(500) {
            match usual_action(None, RecordedSilence { now_ms, carried_ms }, ms(leading_ms)) {
                SilenceAction::End(_) => break 'over past_ms + leading_ms,
                SilenceAction::Record(silent_ms) => now_ms = silent_ms,
                SilenceAction::Ignore => {}
            }
        }
        past_ms += 25_000;
        assert!(past_ms < 200_000, "it is never ended");
    };
    assert!((60_000..100_000).contains(&ended_after_ms), "{ended_after_ms}");
}

#[test]
fn no_session_is_ended_right_after_a_change_of_leader() {
    let leading = ms(NEW_LEADER_GRACE_MS - 500);
    assert!(!matches!(
        usual_action(None, noted(3_600_000), leading),
        SilenceAction::End(_)
    ));
    assert_eq!(
        usual_action(None, noted(0), ms(59_000)),
        SilenceAction::Record(59_000)
    );
    assert_matches!(usual_action(None, noted(0), ms(61_000)), SilenceAction::End(_));
}

#[test]
fn a_session_that_calls_again_is_no_longer_silent() {
    let leading = ms(600_000);
    assert_eq!(
        usual_action(Some(&mut contact(100, None)), noted(0), leading),
        SilenceAction::Ignore
    );
    assert_eq!(
        usual_action(Some(&mut contact(100, None)), noted(40_000), leading),
        SilenceAction::Record(0)
    );
    let silent = usual_action(Some(&mut contact(12_000, None)), noted(0), leading);
    assert!(
        matches!(silent, SilenceAction::Record(12_000..13_000)),
        "{silent:?}"
    );
}

#[test]
fn a_session_of_an_ended_process_is_ended_early() {
    let leading = ms(600_000);
    let connection = ClientConnection::new(None);
    let mut session = contact(1_000, Some(connection.clone()));
    assert_eq!(
        usual_action(Some(&mut session), noted(0), leading),
        SilenceAction::Ignore
    );
    connection.note_ended_by_peer();
    assert_eq!(
        usual_action(Some(&mut session), noted(0), leading),
        SilenceAction::Ignore,
        "it may come back"
    );
    session.ended_at = Some(Instant::now() - ms(RECONNECT_MS_MAX + 1_000));
    assert_matches!(
        usual_action(Some(&mut session), noted(0), leading),
        SilenceAction::End(_)
    );
    // Behind a proxy it is unknown which side closed the connection.
    session.is_direct = false;
    assert_eq!(
        usual_action(Some(&mut session), noted(0), leading),
        SilenceAction::Ignore
    );
}
