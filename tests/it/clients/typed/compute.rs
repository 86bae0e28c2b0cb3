//! `get_or_compute` when the computation or the cache fails.

use super::{MINUTE, in_time, node, plain_reply};
use futures_util::future::join_all;
use shoal::Cache;
use shoal::cache::{Computed, Error, Options};
use std::cell::Cell;
use std::time::Duration;

const CALLERS: usize = 30;

/// Has many callers ask for one key at once. Returns what each gets, and how many have computed.
async fn stampede(
    cache: &Cache<u8, u32>,
    options: &Options,
    compute: impl AsyncFn(u32) -> Result<Computed<u32>, &'static str>,
) -> (Vec<Result<u32, Error>>, u32) {
    let runs = Cell::new(0);
    let counted = async || {
        runs.set(runs.get() + 1);
        // The others have all come by then: their reads wait for nothing longer than a worker's round.
        tokio::time::sleep(Duration::from_millis(200)).await;
        compute(runs.get()).await
    };
    let results =
        in_time(join_all((0..CALLERS).map(|_| cache.get_or_compute_with(&1, options, counted())))).await;
    (results, runs.get())
}

fn values(results: Vec<Result<u32, Error>>) -> Vec<u32> {
    results.into_iter().map(Result::unwrap).collect()
}

#[tokio::test]
async fn waiters_share_a_failure_and_later_callers_try_again() {
    let node = node(&[]);
    let (shop, options) = (node.cache("shop").typed(), Options::new());
    let (results, runs) = stampede(&shop, &options, async |_| Err("the database is down")).await;
    assert_eq!(runs, 1);
    for result in results {
        assert!(
            matches!(result, Err(Error::ComputeFailed(Some(cause))) if cause.to_string() == "the database is down")
        );
    }

    let fail = async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        Err(Error::Conflict)
    };
    let results = join_all([(); 3].map(|()| shop.get_or_compute(&1, &options, fail()))).await;
    let shared = results.iter().filter(|result| matches!(result, Err(Error::ComputeFailed(None))));
    assert_eq!(shared.count(), 2, "{results:?}");

    let (results, runs) = stampede(&shop, &options, async |_| Ok(Computed::Store(5))).await;
    assert_eq!((values(results), runs, shop.get(&1).await.unwrap()), (vec![5; CALLERS], 1, Some(5)));
}

#[tokio::test]
async fn a_value_that_is_not_stored_is_shared_unless_its_key_was_removed_meanwhile() {
    let node = node(&[]);
    let shop = node.cache("shop").typed();
    let outdated_at_first = async |run| {
        if run == 1 {
            shop.remove(&1).await.unwrap();
        }
        Ok(Computed::Skip(run))
    };
    let (results, runs) = stampede(&shop, &Options::new(), outdated_at_first).await;
    assert_eq!(values(results).iter().filter(|value| **value == 2).count(), CALLERS - 1);
    assert_eq!((runs, shop.get(&1).await.unwrap()), (2, None));
}

#[tokio::test]
async fn a_cache_that_is_locked_full_or_stopped_fails_the_call_unless_it_is_to_fail_open() {
    let node = node(&[]);
    let shop = node.cache("shop").typed();
    let check = async |options: Options, is_expected: fn(&Error) -> bool| {
        let error = in_time(shop.get_or_compute(&1, &options, async { Ok(5) })).await.unwrap_err();
        assert!(is_expected(&error), "{error}");
        let (results, runs) = stampede(&shop, &options.fail_open(), async |_| Ok(Computed::Store(5))).await;
        assert_eq!(values(results), [5; CALLERS]);
        runs
    };

    let lock = shop.lock(&1, MINUTE, MINUTE).await.unwrap();
    check(Options::new().max_wait(Duration::from_millis(20)), |error| matches!(error, Error::TimedOut)).await;
    lock.unlock().await.unwrap();
    assert_eq!(shop.get(&1).await.unwrap(), None);

    shop.set(&2, &2).await.unwrap();
    plain_reply(&node, "CONFIG SET maxmemory 1");
    check(Options::new(), |error| matches!(error, Error::OutOfMemory(_))).await;

    node.stop();
    // The first caller begins before the others come, so its value may be too old for them.
    assert_eq!(check(Options::new().max_wait(MINUTE), |error| matches!(error, Error::Stopped)).await, 2);
}
