use super::*;

fn identity(node: u64, secret: &str) -> Identity {
    Identity {
        cluster: 5,
        node,
        incarnation: 100 + node,
        secret: secret.into(),
        key: 0,
        is_open: true,
        password: Vec::new(),
        versions: VERSIONS,
        tls: None,
    }
}

/// The result of a handshake on both sides.
fn meet(a: &Identity, b: &Identity) -> (Result<Peer, LinkError>, Verdict) {
    let hello = hello(a, &[1; 32]);
    let (answer, peer) = answer(b, &[2; 32], &hello);
    let peer = peer.unwrap();
    match judge(a, &hello, &answer) {
        Ok(proof) => {
            let verdict = verdict(b, &peer, &hello, &answer, &proof);
            let other = judge_credentials(a, &hello, &answer, &credentials(b, &hello, &answer));
            (other.and_then(|other| read_verdict(verdict as u8, a, &other).map(|()| other)), verdict)
        }
        Err(error) => (Err(error), verdict(b, &peer, &hello, &answer, &[0; PROOF])),
    }
}

#[test]
fn equal_secrets_meet_and_others_do_not() {
    for secret in ["", "s", &"long".repeat(100)] {
        let (peer, verdict) = meet(&identity(1, secret), &identity(2, secret));
        assert_eq!(peer.unwrap(), Peer { cluster: 5, node: 2, incarnation: 102, version: VERSIONS.1 });
        assert_eq!(verdict, Verdict::Welcome);
    }
    for (one, other) in [("a", "b"), ("", "b"), ("a", ""), ("a", "A")] {
        let (peer, verdict) = meet(&identity(1, one), &identity(2, other));
        assert!(matches!(peer, Err(LinkError::WrongSecret)), "{peer:?}");
        assert_eq!(verdict, Verdict::WrongSecret);
    }
}

/// Even without a configured secret, other programs of the machine must not be able to act as nodes: that would bypass
/// the clients' password.
#[test]
fn members_know_each_other_without_a_secret() {
    let member = |node, key| Identity { key, is_open: false, ..identity(node, "") };
    let newcomer = |cluster| Identity { cluster, ..member(1, 0) };
    let lacks = |one, other| lacks_secret(&other, &hello(&one, &[1; 32]));
    assert!(meet(&member(1, 7), &member(2, 7)).0.is_ok() && !lacks(member(1, 7), member(2, 7)));
    assert_eq!(meet(&member(1, 7), &member(2, 8)).1, Verdict::WrongSecret);
    assert!(lacks(newcomer(0), member(2, 7)) && lacks(newcomer(0), newcomer(0)));
    // Who only says that it is a member does not get further.
    assert_eq!(meet(&newcomer(5), &member(2, 7)).1, Verdict::WrongSecret);
    assert!(lacks(newcomer(5), newcomer(0)));
    let with = |identity: Identity, password: &str| Identity { password: password.into(), ..identity };
    assert!(meet(&with(newcomer(0), "p"), &with(member(2, 7), "p")).0.is_ok());
    assert!(meet(&with(newcomer(0), "p"), &with(Identity { node: 2, ..newcomer(0) }, "p")).0.is_ok());
    assert_eq!(meet(&with(newcomer(0), "q"), &with(member(2, 7), "p")).1, Verdict::WrongSecret);
    assert_eq!(meet(&newcomer(0), &with(member(2, 7), "p")).1, Verdict::WrongSecret);
    let open = Identity { is_open: true, ..member(2, 7) };
    assert!(meet(&newcomer(0), &open).0.is_ok() && !lacks(newcomer(0), open));
}

#[test]
fn clusters_do_not_mix_and_a_newcomer_fits_any() {
    let (a, mut b) = (identity(1, "s"), identity(2, "s"));
    b.cluster = 6;
    let (peer, verdict) = meet(&a, &b);
    assert!(matches!(peer, Err(LinkError::OtherCluster { ours: 5, theirs: 6 })), "{peer:?}");
    assert_eq!(verdict, Verdict::OtherCluster);
    b.cluster = 0;
    assert!(meet(&a, &b).0.is_ok() && meet(&b, &a).0.is_ok());
    let (peer, verdict) = meet(&a, &a);
    assert!(matches!(peer, Err(LinkError::Itself)) && verdict == Verdict::Itself);
}

#[test]
fn the_highest_common_version_is_spoken() {
    let speaks = |versions| Identity { versions, ..identity(versions.0 as u64 * 100, "s") };
    let at = |a, b| meet(&speaks(a), &Identity { node: 9, ..speaks(b) }).0.unwrap().version;
    assert_eq!((at((1, 4), (2, 3)), at((2, 3), (1, 4)), at((1, 1), (1, 9))), (3, 3, 1));
    let hello = hello(&speaks((1, 2)), &[0; 32]);
    let (answer, seen) = answer(&speaks((3, 5)), &[0; 32], &hello);
    assert!(matches!(seen, Err(LinkError::Version { ours: (3, 5), theirs: (1, 2) })));
    let told = judge(&speaks((1, 2)), &hello, &answer);
    assert!(matches!(told, Err(LinkError::Version { ours: (1, 2), theirs: (3, 5) })));
}

#[test]
fn random_messages_never_panic() {
    let mut random = fastrand::Rng::with_seed(43);
    let me = identity(1, "s");
    for _ in 0..2000 {
        let (mut hello, mut answered) = ([0; HELLO], [0; ANSWER]);
        random.fill(&mut hello);
        random.fill(&mut answered);
        answered[8] = random.u8(..3);
        let _ = answer(&me, &[0; 32], &hello);
        let _ = judge(&me, &hello, &answered);
    }
}

/// Whoever gets the listening side's proof can try secrets against it at leisure.
#[test]
fn the_answer_to_a_stranger_depends_on_no_secret_and_names_nobody() {
    let hello = hello(&identity(1, ""), &[1; 32]);
    let other = Identity { cluster: 6, ..identity(3, "other") };
    assert_eq!(answer(&identity(2, "one"), &[2; 32], &hello).0, answer(&other, &[2; 32], &hello).0);
}

#[test]
fn credentials_cover_all_that_was_said() {
    let (a, b) = (identity(1, "s"), identity(2, "s"));
    let sent = hello(&a, &[1; 32]);
    let (answered, peer) = answer(&b, &[2; 32], &sent);
    let (shown, peer) = (credentials(&b, &sent, &answered), peer.unwrap());
    assert_eq!(judge_credentials(&a, &sent, &answered, &shown).unwrap().node, 2);
    fn changed<const N: usize>(mut bytes: [u8; N], at: usize) -> [u8; N] {
        bytes[at] ^= 1;
        bytes
    }
    assert!((0..HELLO).all(|at| judge_credentials(&a, &changed(sent, at), &answered, &shown).is_err()));
    assert!((0..ANSWER).all(|at| judge_credentials(&a, &sent, &changed(answered, at), &shown).is_err()));
    assert!((0..CREDENTIALS).all(|at| judge_credentials(&a, &sent, &answered, &changed(shown, at)).is_err()));
    let proof = judge(&a, &sent, &answered).unwrap();
    let is_refused = |at| verdict(&b, &peer, &changed(sent, at), &answered, &proof) == Verdict::WrongSecret;
    assert!((0..HELLO).all(is_refused));
    let reflected = prove(&b, LISTENING, &sent, &answered).finalize().into_bytes().into();
    assert_eq!(verdict(&b, &peer, &sent, &answered, &reflected), Verdict::WrongSecret);
}
