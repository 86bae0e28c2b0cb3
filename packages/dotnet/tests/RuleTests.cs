namespace Shoal.Cache.Tests;

/// <summary>The rules of a named cache do not break the contracts of .NET's caches.</summary>
internal static class RuleTests
{
    public static Task StaleServesNothingExpired() => ExpiresOnTime("stale=1h");

    public static Task SlidingProlongsNoAbsoluteExpiration() => ExpiresOnTime("ttl=1h sliding=yes");

    private static async Task ExpiresOnTime(string rules)
    {
        using var f = new Fixture(1, "--cache", $"app db=0 {rules}");
        var (cache, sessions) = (f.Hybrid(), f.Distributed());
        await cache.SetAsync("set", "v");
        await cache.Load("loaded", "v");
        sessions.SetString("absolute", "v", new() { AbsoluteExpirationRelativeToNow = Seconds(300) });
        sessions.SetString("both", "v", new() { SlidingExpiration = Seconds(250), AbsoluteExpirationRelativeToNow = Seconds(300) });
        // With "stale", only the first reader after the expiry gets a miss from the server.
        foreach (var (seconds, expected) in new[] { (150, "v"), (151, null), (0, null) })
        {
            f.Server.Advance(Seconds(seconds));
            Equal(expected, await cache.Peek("set"));
            Equal(expected, await cache.Peek("loaded"));
            Equal(expected, sessions.GetString("absolute"));
            Equal(expected, sessions.GetString("both"));
        }
        Equal("new", await cache.Load("loaded", "new"));
        Equal("new", await f.Hybrid().Peek("loaded"));
    }

    public static async Task ATombstoneDropsNoHybridWrite(Fixture f)
    {
        f.Ask("CACHE SET pages db=2 tombstone=1h");
        var cache = f.Hybrid(0, options => options.Nodes += "/2");
        await Fails<IOException>("", () => cache.GetOrCreateAsync<string>("k", _ => throw new IOException()).AsTask());
        await cache.SetAsync("k", "after a failed load");
        Equal("after a failed load", await cache.Peek("k"));
        await cache.RemoveAsync("k");
        await cache.SetAsync("k", "after a removal");
        Equal("after a removal", await cache.Peek("k"));
    }

    public static async Task AFullQuotaRefusesWritesButNotLoads()
    {
        using var f = new Fixture(1, "--cache", "app db=0 maxmemory=1mb policy=noeviction");
        var cache = f.Hybrid();
        var page = new string('x', 100_000);
        var loader = new SlowLoader();
        var load = loader.Load(cache, "slow");
        await loader.Started;
        for (var i = 0; i < 40; i++)
            That(await cache.Load($"k{i}", page) == page);
        await Fails<ShoalException>("OOM", () => cache.SetAsync("more", page).AsTask());
        loader.End.SetResult(page);
        That(await load == page);
        Equal(-2, f.Ttl("slow"));
        That(await f.Hybrid().Peek("k0") == page);
    }
}
