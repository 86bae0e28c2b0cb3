using System.Buffers;

namespace Shoal.Cache.Tests;

internal static class DistributedTests
{
    public static async Task StoresArraysAndBuffers(Fixture f)
    {
        var (a, b) = (f.Distributed(0), f.Distributed(1));
        var buffer = new ArrayBufferWriter<byte>();
        Equal(null, a.Get("k"));
        That(!a.TryGet("k", buffer));
        a.Refresh("k");
        a.Set("k", []);
        That(await b.GetAsync("k") is []);
        await a.SetAsync("k", new ReadOnlySequence<byte>([0, 10, 255]), new());
        That(b.TryGet("k", buffer) && await b.TryGetAsync("k", buffer));
        That(buffer.WrittenSpan is [0, 10, 255, 0, 10, 255]);
        Equal(-1, f.Ttl("k"));
        b.Remove("k");
        await Fails<OperationCanceledException>("", () => a.SetAsync("k", [1], new CancellationToken(canceled: true)));
        await Throws<ArgumentException>("future", () => a.Set("k", [1], new() { AbsoluteExpiration = DateTimeOffset.UnixEpoch }));
        Equal(null, a.Get("k"));
    }

    public static void ReplacesTheHashesOfMicrosoftsCache(Fixture f)
    {
        var cache = f.Distributed();
        f.Ask($"HSET {f.Prefix}k data old");
        Equal(null, cache.Get("k"));
        cache.SetString("k", "new");
        Equal("new", cache.GetString("k"));
    }

    public static async Task RenewsOnlyWhenItIsWorthAWrite(Fixture f)
    {
        var (a, b) = (f.Distributed(0), f.Distributed(1));
        await a.SetStringAsync("k", "v", options: new() { SlidingExpiration = Seconds(100_000) });
        f.Ask($"EXPIRE {f.Prefix}k 99500");
        Equal("v", await b.GetStringAsync("k"));
        That(f.Ttl("k") <= 99_500);
        f.Ask($"EXPIRE {f.Prefix}k 98000");
        await b.RefreshAsync("k");
        That(f.Ttl("k") > 99_500);
    }

    public static void SlidesUpToTheAbsoluteExpiration()
    {
        using var f = new Fixture(1);
        var cache = f.Distributed();
        cache.SetString("sliding", "v", new() { SlidingExpiration = Seconds(1000) });
        cache.SetString("absolute", "v", new() { AbsoluteExpiration = DateTimeOffset.Now + Seconds(1000) });
        cache.SetString("both", "v", new() { SlidingExpiration = Seconds(1000), AbsoluteExpirationRelativeToNow = Seconds(2000) });
        string[] keys = ["sliding", "absolute", "both"];
        foreach (var (seconds, left) in new[] { (800, "sliding absolute both"), (800, "sliding both"), (800, "sliding"), (1001, "") })
        {
            f.Server.Advance(Seconds(seconds));
            Equal(left, string.Join(' ', keys.Where(key => cache.GetString(key) == "v")));
            That(f.Ask("INFO stats").Contains("tracking_total_keys:0"), "a renewal has nobody to invalidate");
        }
    }

    public static async Task ObeysTheTombstonesAndQuotaOfANamedCache(Fixture f)
    {
        f.Ask("CACHE SET sessions db=1 maxmemory=2mb policy=noeviction tombstone=1m");
        var cache = f.Distributed(0, options => options.Nodes += "/1");
        cache.SetString("k", "v");
        cache.Remove("k");
        cache.SetString("k", "late");
        Equal(null, cache.Get("k"));
        await Throws<ShoalException>("OOM", () =>
        {
            for (var i = 0; i < 500; i++)
                cache.Set($"k{i}", new byte[100_000]);
        });
    }

    public static void BlockingCallsNeedNoThreadPool(Fixture f) => Equal("served", f.Own(new Child(["starved", f.Url(0)])).Line);
}
