//! Links that go on over other connections.

use super::*;
use std::cell::Cell;

/// Gives the two sides of a link a new connection.
async fn resume(client: &mut Steering, server: &mut Steering) {
    let (opened, mut accepted) = connection().await;
    assert_eq!(client.offer(opened).await, Some(Route::Direct));
    accepted.wire.read_u64_le().await.unwrap();
    assert_eq!(server.offer(accepted).await, Some(Route::Direct));
}

/// What is in the buffers of a connection when it is replaced is lost, often the middle of a frame.
#[test]
fn every_request_runs_once_and_in_order_whenever_the_connection_changes() {
    const REQUESTS: u32 = 3000;
    run(async {
        let (client, server) = pair(Limits::default()).await;
        let (sender, mut steering) = (client.sender(), (client.steering(), server.steering()));
        let handled = Rc::new(Cell::new(0_u32));
        let count = Rc::clone(&handled);
        spawn_local(client.run(|_, _| {}));
        spawn_local(server.run(move |sender, frame| {
            assert_eq!(frame.payload[..4], count.replace(count.get() + 1).to_le_bytes());
            sender.reply(frame.id, &frame.payload);
        }));
        let asking = spawn_local(async move {
            let mut rng = fastrand::Rng::with_seed(1);
            for first in (0..REQUESTS).step_by(10) {
                let ask = |number: u32| {
                    let most = if rng.u8(..) < 4 { 80_000 } else { 100 };
                    let payload = number.to_le_bytes().repeat(rng.usize(1..most));
                    (sender.try_request(BULK_ECHO, &payload).unwrap(), payload)
                };
                for (reply, payload) in (first..first + 10).map(ask).collect::<Vec<_>>() {
                    assert!(reply.await.unwrap() == payload);
                }
            }
        });
        let mut changes = 0;
        while !asking.is_finished() {
            resume(&mut steering.0, &mut steering.1).await;
            changes += 1;
        }
        asking.await.unwrap();
        assert!(handled.get() == REQUESTS && changes > 10, "{} requests, {changes} changes", handled.get());
    });
}

#[test]
fn a_link_that_works_takes_no_detour() {
    run(async {
        let (client, server) = pair(Limits::default()).await;
        let (sender, mut steering) = (client.sender(), client.steering());
        spawn_local(client.run(|_, _| {}));
        spawn_local(server.run(echo(Rc::default())));
        let (mut opened, mut accepted) = connection().await;
        opened.is_relayed = true;
        assert_eq!(steering.offer(opened).await, Some(Route::Direct));
        assert!(accepted.wire.read_u8().await.is_err());
        assert_eq!(sender.request(ECHO, b"direct").await.unwrap(), "direct");
    });
}

#[test]
fn a_connection_that_arrives_after_its_successor_is_ignored() {
    run(async {
        let (client, server) = pair(Limits::default()).await;
        let (sender, mut steering) = (client.sender(), (client.steering(), server.steering()));
        spawn_local(client.run(|_, _| {}));
        spawn_local(server.run(echo(Rc::default())));
        let (opened, late) = connection().await;
        steering.0.offer(opened).await;
        resume(&mut steering.0, &mut steering.1).await;
        steering.1.offer(late).await;
        assert_eq!(sender.request(ECHO, b"still").await.unwrap(), "still");
    });
}

#[test]
fn a_link_ends_if_the_peer_does_not_know_it_any_more() {
    run(async {
        let (client, _server) = pair(Limits::default()).await;
        let mut steering = client.steering();
        let task = spawn_local(client.run(|_, _| {}));
        steering.offer(connection().await.0).await;
        assert!(matches!(*task.await.unwrap(), LinkError::Ended));
        assert_eq!(steering.trouble().await, None);
    });
}
