using System.Buffers;
using System.Collections.Concurrent;
using System.ComponentModel;
using System.Diagnostics.CodeAnalysis;
using System.Text;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;

namespace Shoal.Cache.Tests;

internal record Animal(string Name);

internal sealed record Dog(string Name, int Tricks) : Animal(Name);

[JsonDerivedType(typeof(Circle), "circle")]
internal record Shape;

internal sealed record Circle(int Radius) : Shape;

internal sealed record Timed(int Id)
{
    public long Age => System.Diagnostics.Stopwatch.GetTimestamp() - Id;
}

internal sealed record Order(int Id, List<string> Lines);

[ImmutableObject(true)]
internal sealed record Product(int Id, string Name);

[ImmutableObject(true)]
internal sealed class Price
{
    public int Cents { get; private set; }

    public static Price Of(int cents) => new() { Cents = cents };
}

internal readonly struct Size(int width, string unit)
{
    public readonly int Area = width * width;

    public int Width { get; } = width;

    public string Unit { get; } = unit;
}

internal sealed class Basket
{
    public List<int> Items { get; } = [];

    public Size Size { get; init; }
}

internal sealed class Sorted
{
    public IComparer<int> Comparer { get; } = Comparer<int>.Default;

    public int Count { get; private set; }

    public JsonNode? Extra { get; private set; }

    public static Sorted Of(int count) => new() { Count = count, Extra = count };
}

internal sealed record Document(string[] Words)
{
    public HashSet<string> Index { get; } = new(Words, StringComparer.OrdinalIgnoreCase);

    public object Label { get; } = "text";
}

/// <summary>Nothing can set its field from JSON.</summary>
internal readonly struct Opaque(int number)
{
    public int Number => number;
}

/// <summary>Values, options, flags and tags.</summary>
internal static class HybridTests
{
    public static async Task ValuesOfAnyTypeReachOtherClients(Fixture f)
    {
        var (a, b) = (f.Hybrid(0), f.Hybrid(1));
        async Task RoundTrip<T>(string key, T value, T other)
        {
            Equal(value, await a.Load(key, value));
            Equal(value, await b.Load(key, other));
        }
        await RoundTrip("ключ \r\n🐟", "größe\r\n", "");
        await RoundTrip("empty", "", "other");
        await RoundTrip("null", null, "other");
        await RoundTrip("number", 1.25m, 0);
        await RoundTrip("nan", double.NaN, 0);
        await RoundTrip("tuple", (7, "seven"), default);
        await RoundTrip("record", new Product(7, "net"), null);
        await RoundTrip<int?>("nullable", null, 1);
    }

    public static async Task KeysMayHaveBracesAndThousandsOfTags(Fixture f)
    {
        foreach (var key in new[] { "{a}b", "a{", "}{}" })
        {
            await f.Hybrid(0).SetAsync(key, "v", tags: Enumerable.Range(0, 4095).Select(i => $"t{i}"));
            Equal("v", await f.Hybrid(1).Peek(key));
        }
    }

    public static async Task OnlyImmutableObjectsAreShared(Fixture f)
    {
        var cache = f.Hybrid();
        for (var i = 0; i < 3; i++)
        {
            var order = await cache.Load("order", new Order(i, ["rod"]));
            That(order is { Id: 0, Lines: ["rod"] });
            order.Lines.Clear();
            Equal(1, (await cache.Load<byte[]>("bytes", [1]))[0]++);
        }
        That(ReferenceEquals(await cache.Load("p", new Product(1, "")), await cache.Load("p", new Product(2, ""))));
    }

    public static async Task MembersWithoutAPublicSetterKeepTheirValues(Fixture f)
    {
        var price = Price.Of(42);
        That(ReferenceEquals(price, await f.Hybrid(0).Load("price", price)));
        Equal(42, (await f.Hybrid(1).Load("price", Price.Of(0))).Cents);
        var basket = new Basket { Items = { 1, 2 }, Size = new(3, "cm") };
        foreach (var (cache, loaded) in new[] { (f.Hybrid(0), basket), (f.Hybrid(1), new Basket()) })
            That(await cache.Load("basket", loaded) is { Items: [1, 2], Size: { Width: 3, Area: 9, Unit: "cm" } });
        That(await f.Hybrid().Load("sorted", Sorted.Of(7)) is { Count: 7, Extra: not null });
        That(await f.Hybrid().Load("document", new Document(["net"])) is { Label: "text" } document && document.Index.Contains("NET"));
    }

    public static async Task AValueThatWouldChangeIsRefused(Fixture f)
    {
        var cache = f.Hybrid();
        for (var i = 0; i < 20; i++)
            await cache.SetAsync("zero", new Opaque(0));
        await Fails<NotSupportedException>(nameof(Opaque), () => cache.Load("k", new Opaque(42)));
        await Fails<NotSupportedException>("other values", () => cache.Load("k", new Stack<int>([1, 2])));
        await Fails<NotSupportedException>(nameof(Dog), () => cache.Load<Animal[]>("k", [new Dog("Rex", 3)]));
        await Fails<EncoderFallbackException>("D83D", () => cache.Load("k", "\ud83d"));
        Equal(-2, f.Ttl("k"));
        Equal(7, (await cache.Load("timed", new Timed(7))).Id);
        var shuffled = new ConcurrentDictionary<string, int>(Enumerable.Range(0, 200).ToDictionary(i => $"{i}"));
        Equal(200, (await cache.Load("shuffled", shuffled)).Count);
        Equal(new Animal("Tom"), await cache.Load("k", new Animal("Tom")));
        That(await cache.Load<Shape>("shape", new Circle(2)) is Circle { Radius: 2 });
    }

    public static async Task RegistersServicesAndUsesTheirSerializers(Fixture f)
    {
        using var services = new ServiceCollection()
            .AddDistributedMemoryCache()
            .AddSingleton<IHybridCacheSerializer<Version>>(new Labelled("own"))
            .AddSingleton<IHybridCacheSerializerFactory>(new Labelled("1st"))
            .AddSingleton<IHybridCacheSerializerFactory>(new Labelled("2nd"))
            .AddShoalCache($"{f.Url(0)}, {new Uri(f.Url(1)).Authority}", options => options.KeyPrefix = f.Prefix)
            .BuildServiceProvider();
        That(services.GetService<IDistributedCache>() is ShoalDistributedCache);
        That(services.GetService<IBufferDistributedCache>() is ShoalDistributedCache);
        var cache = services.GetRequiredService<HybridCache>();
        async Task<string> Stored<T>(T value)
        {
            await cache.SetAsync("k", value);
            Equal(value, await cache.Load("k", default(T), With(DisableLocalCache)));
            return f.Ask($"GETRANGE {f.Prefix}k 18 -1");
        }
        Equal("own1.2", await Stored(new Version(1, 2)));
        Equal("2ndTrue", await Stored(true));
        Equal("""{"Id":1,"Name":"a"}""", await Stored(new Product(1, "a")));
    }

    public static async Task UnreadableValuesAreComputedAgain(Fixture f)
    {
        var cache = f.Hybrid();
        await cache.SetAsync("changed", "not a number");
        f.Ask($"SET {f.Prefix}foreign x");
        foreach (var key in new[] { "changed", "foreign" })
        {
            Equal(1, await cache.Load(key, 1));
            Equal(1, await f.Hybrid(1).Load(key, 2));
        }
        f.Ask($"HSET {f.Prefix}hash a b");
        Equal(1, await cache.Load("hash", 1));
        await Fails<NotSupportedException>("System.Type", () => cache.Load("type", typeof(int)));
        Equal(-2, f.Ttl("type"));
    }

    public static async Task OptionsInheritFromTheDefaults(Fixture f)
    {
        await f.Hybrid().Load("plain", "v");
        That(f.Ttl("plain") is > 240 and <= 300);
        var cache = f.Hybrid(0, options => options.DefaultEntryOptions = new() { Expiration = Seconds(1000), Flags = DisableLocalCache });
        await cache.Load("a", "v", With(None));
        That(f.Ttl("a") is > 900 and <= 1000);
        Equal("v", await cache.PeekNear("a"));
        await cache.Load("b", "v", new() { Expiration = TimeSpan.MaxValue });
        That(f.Ttl("b") > 1e9);
        Equal(null, await cache.PeekNear("b"));
    }

    public static async Task EntriesExpire(Fixture f)
    {
        var cache = f.Hybrid();
        await cache.Load("near", "v", new() { LocalCacheExpiration = Seconds(0.2) });
        await cache.Load("both", "v", new() { Expiration = Seconds(0.2), LocalCacheExpiration = Seconds(100) });
        await Eventually(async () => await cache.PeekNear("near") is null && await cache.Peek("both") is null);
        Equal("v", await cache.Peek("near"));
    }

    public static async Task EachCombinationOfFlagsUsesItsLevels(Fixture f)
    {
        var (cache, other) = (f.Hybrid(0), f.Hybrid(1));
        for (var flags = None; flags < DisableCompression; flags++)
        {
            bool Allows(HybridCacheEntryFlags flag) => (flags & flag) == 0;
            var loaded = Allows(DisableUnderlyingData) ? "loader" : null;
            var key = $"missing {flags}";
            Equal(loaded, await cache.Load(key, "loader", With(flags)), key);
            Equal(Allows(DisableLocalCacheWrite) ? loaded : null, await cache.PeekNear(key), key);
            Equal(Allows(DisableDistributedCacheWrite) ? loaded : null, await other.Peek(key), key);

            key = $"present {flags}";
            await other.SetAsync(key, "far");
            await cache.SetAsync(key, "near", With(DisableDistributedCache));
            var behindNear = Allows(DisableDistributedCacheRead) ? "far" : loaded;
            Equal(Allows(DisableLocalCacheRead) ? "near" : behindNear, await cache.Load(key, "loader", With(flags)), key);
        }
    }

    public static async Task RemovesByKeysAndTags(Fixture f)
    {
        var (a, b) = (f.Hybrid(0), f.Hybrid(1));
        var keys = Enumerable.Range(0, 1200).Select(i => $"k{i}").ToArray();
        await Task.WhenAll(keys.Select((key, i) => a.Load(key, "v", tags: [$"t{i % 4}"])));
        async Task<int> Count(HybridCache cache) => (await Task.WhenAll(keys.Select(cache.Peek))).Count(value => value == "v");
        Equal(1200, await Count(b));
        await a.RemoveAsync((string[])null!);
        await a.RemoveByTagAsync((string[])null!);
        await a.RemoveByTagAsync(["t0", "t1", "t*"]);
        Equal(600, await Count(a));
        await Eventually(async () => await Count(b) == 600);
        await b.RemoveAsync(keys);
        Equal(0, await Count(b));
        await Eventually(() => a.NearCacheBytes == 0);
    }

    public static async Task TheWildcardSparesSessionsAndOtherApplications(Fixture f)
    {
        var cache = f.Hybrid();
        var neighbour = f.Hybrid(1, options => options.KeyPrefix += "other:");
        await cache.SetAsync("untagged", "v");
        await cache.SetAsync("local", "v", With(DisableDistributedCache));
        await neighbour.SetAsync("k", "v", With(DisableLocalCache));
        await f.Distributed().SetStringAsync("session", "v");
        await cache.RemoveByTagAsync("*");
        Equal(null, await cache.Peek("untagged"));
        Equal(null, await cache.Peek("local"));
        Equal("v", await neighbour.Peek("k"));
        Equal("v", await f.Distributed().GetStringAsync("session"));
    }

    public static async Task LargeValuesArriveWhole(Fixture f)
    {
        var large = new byte[20 << 20];
        new Random(1).NextBytes(large);
        await f.Hybrid(0, options => options.MaximumPayloadBytes = large.Length).Load("k", large);
        That((await f.Hybrid(1).Load<byte[]>("k", [])).SequenceEqual(large));
        await f.Distributed(0).SetAsync("d", large, options: new() { SlidingExpiration = Seconds(100), AbsoluteExpirationRelativeToNow = Seconds(200) });
        That((await f.Distributed(1).GetAsync("d")).SequenceEqual(large));
    }

    public static async Task WhatExceedsTheLimitsIsNotCached(Fixture f)
    {
        var cache = f.Hybrid(0, options => options.MaximumPayloadBytes = 3);
        Equal("four", await cache.Load("k", "four"));
        Equal("one", await cache.Load("k", "one"));
        Equal("one", await cache.Peek("k"));
        await cache.SetAsync("k", "four");
        Equal(null, await cache.Peek("k"));
        await cache.SetAsync("k", "old");
        Equal("four", await cache.Load("k", "four", With(DisableLocalCacheRead | DisableDistributedCacheRead)));
        Equal(null, await cache.Peek("k"));
        foreach (var key in new[] { " ", new string('k', 1025) })
        {
            Equal(1, await cache.Load(key, 1));
            Equal(2, await cache.Load(key, 2));
        }
    }

    public static async Task BadArgumentsAreNamed(Fixture f)
    {
        var cache = f.Hybrid();
        await Fails<ArgumentNullException>("key", () => cache.Load(null!, 1));
        await Fails<ArgumentException>("D800", () => cache.Load("\ud800", 1));
        await Fails<ArgumentException>("reserved", () => cache.Load("k", 1, tags: ["*"]));
        await Fails<ArgumentException>("tag", () => cache.Load("k", 1, tags: [""]));
        await Fails<ArgumentException>("1024 bytes", () => cache.Load("k", 1, tags: [new('t', 1025)]));
        await Fails<ArgumentException>("Expiration", () => cache.Load("k", 1, new() { Expiration = TimeSpan.Zero }));
        await Throws<ArgumentException>("NodeTimeout", () => f.Hybrid(0, options => options.NodeTimeout = TimeSpan.Zero));
        var address = new Uri(f.Url(0)).Authority;
        await Throws<ArgumentException>("StackExchange", () => new ServiceCollection().AddShoalCache($"{address},ssl=true"));
        foreach (var bad in new[] { "", $"http://{address}", $"{address}x", $"{address}/db", "password=secret", $"redis://:secret@{address}" })
        {
            var error = await Throws<ArgumentException>("Address 2", () => f.Hybrid(0, options => options.Nodes += $",{bad}"));
            That(!error.Message.Contains("secret"));
        }
    }

    private sealed class Labelled(string label) : IHybridCacheSerializer<Version>, IHybridCacheSerializer<bool>, IHybridCacheSerializerFactory
    {
        public bool TryCreateSerializer<T>([NotNullWhen(true)] out IHybridCacheSerializer<T>? serializer) =>
            (serializer = this as IHybridCacheSerializer<T>) is not null;

        public void Serialize(Version value, IBufferWriter<byte> target) => Encoding.UTF8.GetBytes(label + value, target);

        public void Serialize(bool value, IBufferWriter<byte> target) => Encoding.UTF8.GetBytes(label + value, target);

        Version IHybridCacheSerializer<Version>.Deserialize(ReadOnlySequence<byte> source) => new(Text(source));

        bool IHybridCacheSerializer<bool>.Deserialize(ReadOnlySequence<byte> source) => bool.Parse(Text(source));

        private string Text(ReadOnlySequence<byte> source) => Encoding.UTF8.GetString(source)[label.Length..];
    }
}
