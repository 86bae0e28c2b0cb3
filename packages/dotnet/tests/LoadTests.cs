namespace Shoal.Cache.Tests;

/// <summary>Computing a missing value once.</summary>
internal static class LoadTests
{
    public static async Task RacingClientsComputeEachKeyOnce(Fixture f)
    {
        HybridCache[] caches = [f.Hybrid(0), f.Hybrid(1), f.Hybrid(2)];
        var runs = 0;
        for (var key = 1; key <= 50; key++)
        {
            var calls = Enumerable.Range(0, 12)
                .Select(i => caches[i % 3].GetOrCreateAsync($"k{key}", _ => ValueTask.FromResult(Interlocked.Increment(ref runs))).AsTask());
            That((await Task.WhenAll(calls)).All(value => value == key));
        }
    }

    public static async Task ASlowLoaderKeepsItsLockAndItsTags(Fixture f)
    {
        var caches = Enumerable.Range(0, 3).Select(node => f.Hybrid(node, options => options.LockTimeout = Seconds(3))).ToArray();
        var (kept, removed) = (new SlowLoader(), new SlowLoader());
        var calls = Task.WhenAll(Enumerable.Range(0, 30).Select(i => kept.Load(caches[i % 3], "k")));
        var outdated = removed.Load(caches[0], "outdated");
        await Task.WhenAll(kept.Started, removed.Started);
        // The loaders have to outlast LockTimeout.
        await Task.Delay(Seconds(4));
        kept.End.SetResult("v");
        That((await calls).All(value => value == "v"));
        Equal(1, kept.Runs);

        await caches[1].RemoveByTagAsync("tag");
        removed.End.SetResult("stale");
        await outdated;
        Equal(null, await caches[0].Peek("outdated"));
    }

    public static async Task AFailureIsSharedAndAnotherClientTakesOver(Fixture f)
    {
        var cache = f.Hybrid(0, options => options.LockTimeout = TimeSpan.FromHours(1));
        var loader = new SlowLoader();
        var calls = Enumerable.Range(0, 30).Select(_ => loader.Load(cache, "k")).ToArray();
        await loader.Started;
        var other = f.Hybrid(1).Load("k", "second");
        loader.End.SetException(new IOException("no database"));
        foreach (var call in calls)
            await Fails<IOException>("no database", () => call);
        Equal(1, loader.Runs);
        Equal("second", await other);
        Equal("second", await cache.Peek("k"));
    }

    public static async Task OneClientTakesOverFromADeadProcess(Fixture f)
    {
        using var child = new Child(["loader", f.Url(0), f.Prefix]);
        var loader = new SlowLoader();
        loader.End.SetResult("v");
        var calls = Task.WhenAll(loader.Load(f.Hybrid(1), "k"), loader.Load(f.Hybrid(2), "k"));
        Equal("impatient", await f.Hybrid(0, options => options.MaximumLoadWait = Seconds(0.5)).Load("k", "impatient"));
        Equal(0, loader.Runs);
        child.Kill();
        That(await calls is ["v", "v"]);
        Equal(1, loader.Runs);
    }

    public static async Task ALoaderThatHangsLosesItsLock(Fixture f)
    {
        var loader = new SlowLoader();
        var hung = loader.Load(f.Hybrid(0, options => options.LockTimeout = options.MaximumLoadWait = Seconds(2)), "k");
        await loader.Started;
        Equal("second", await f.Hybrid(1).Load("k", "second"));
        loader.End.SetResult("late");
        await hung;
        Equal("second", await f.Hybrid(2).Peek("k"));
    }

    public static async Task ALoaderMayAskForItsOwnKey(Fixture f)
    {
        var cache = f.Hybrid();
        Equal("7", await cache.GetOrCreateAsync("k", token => cache.GetOrCreateAsync("between",
            async _ => await cache.Load("k", "") + await cache.Load("k", 7), cancellationToken: token)));
        Equal("7", await f.Hybrid(1).Peek("k"));
    }

    public static async Task AChangeDuringALoadWins(Fixture f)
    {
        var (cache, other) = (f.Hybrid(0), f.Hybrid(1));
        Func<ValueTask>[] changes =
            [() => other.RemoveAsync("k"), () => other.RemoveByTagAsync("tag"), () => other.RemoveByTagAsync("*"), () => other.SetAsync("k", "fresh")];
        foreach (var change in changes)
        {
            await cache.RemoveAsync("k");
            var loader = new SlowLoader();
            var early = loader.Load(cache, "k");
            await loader.Started;
            await change();
            var late = cache.Load("k", "fresh");
            loader.End.SetResult("stale");
            Equal("stale", await early);
            Equal("fresh", await late);
            Equal("fresh", await other.Peek("k"));
        }
    }

    public static async Task ARemovalAlsoOutdatesRefreshesAndLocalLoads(Fixture f)
    {
        var cache = f.Hybrid();
        var refresh = DisableLocalCacheRead | DisableDistributedCacheRead;
        foreach (var (oldTag, flags) in new[] { ("tag", refresh), ("another", refresh), ("tag", refresh | DisableDistributedCacheWrite) })
        {
            await cache.SetAsync("k", "old", With(DisableLocalCache), [oldTag]);
            var loader = new SlowLoader();
            var call = loader.Load(cache, "k", With(flags));
            await loader.Started;
            Equal(oldTag == "tag" ? "old" : null, await f.Hybrid(1).Peek("k"));
            await cache.RemoveByTagAsync("tag");
            loader.End.SetResult("stale");
            await call;
            Equal(null, await cache.Peek("k"));
        }
    }

    public static async Task ARefreshDoesNotProlongTheOldValue(Fixture f)
    {
        var cache = f.Hybrid();
        await cache.SetAsync("k", "old", new() { Expiration = Seconds(1) }, ["tag"]);
        var loader = new SlowLoader();
        var call = loader.Load(cache, "k", With(DisableLocalCacheRead | DisableDistributedCacheRead));
        await Eventually(async () => await cache.Peek("k") is null);
        loader.End.SetResult("new");
        await call;
        Equal("new", await f.Hybrid(1).Peek("k"));
    }

    public static async Task TheLoaderIsCancelledOnceAllCallersAre(Fixture f)
    {
        var cache = f.Hybrid(0, options => options.LockTimeout = TimeSpan.FromHours(1));
        using CancellationTokenSource first = new(), second = new();
        var loader = new SlowLoader();
        Task[] calls = [loader.Load(cache, "k", token: first.Token), loader.Load(cache, "k", token: second.Token)];
        var shared = await loader.Started;
        var remote = loader.Load(f.Hybrid(1), "k", token: first.Token);
        first.Cancel();
        Equal(first.Token, (await Fails<OperationCanceledException>("", () => calls[0])).CancellationToken);
        await Fails<OperationCanceledException>("", () => remote);
        That(!shared.IsCancellationRequested);
        second.Cancel();
        await Fails<OperationCanceledException>("", () => calls[1]);
        That(shared.IsCancellationRequested);
        Equal("next", await cache.Load("k", "next"));
        await Fails<OperationCanceledException>("", () => loader.Load(cache, "k", token: first.Token));
    }

    public static async Task WorksInANamedCacheWithRules()
    {
        using var f = new Fixture(1, "--cache", "pages", "db=2", "ttl=1h", "sliding=yes", "tombstone=1m", "stale=30s");
        var cache = f.Hybrid(0, options => options.Nodes += "/2");
        using (new Child(["loader", f.Url(0) + "/2", f.Prefix]))
            Equal(null, await cache.Peek("k"));
        Equal("one", await cache.Load("k", "one"));
        await cache.RemoveAsync("k");
        Equal("two", await cache.Load("k", "two"));
        Equal("two", await cache.Load("k", "three", With(DisableLocalCache)));
        Equal("0", f.Ask("DBSIZE"));
    }
}
