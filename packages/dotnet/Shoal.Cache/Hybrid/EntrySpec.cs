using Microsoft.Extensions.Caching.Hybrid;
using Shoal.Cache.Resp;

namespace Shoal.Cache.Hybrid;

/// <summary>The key, options and tags of a call, checked and completed with the defaults.</summary>
internal sealed class EntrySpec
{
    /// <summary>The server's limit for a key or a request.</summary>
    public const int MaxTags = 4096;

    private const int MaxTagBytes = 1024;
    // Every entry has this tag, so removing by it leaves sessions and other applications alone.
    private const string Wildcard = "*";

    public EntrySpec(string key, HybridCacheEntryOptions? options, IEnumerable<string>? tags, ShoalCacheOptions settings)
    {
        var defaults = settings.DefaultEntryOptions;
        Key = key;
        ServerKey = settings.KeyPrefix + key;
        Flags = options?.Flags ?? defaults?.Flags ?? HybridCacheEntryFlags.None;
        Expiration = options?.Expiration ?? defaults?.Expiration ?? TimeSpan.FromMinutes(5);
        var local = options?.LocalCacheExpiration ?? defaults?.LocalCacheExpiration ?? Expiration;
        if (Expiration <= TimeSpan.Zero || local < TimeSpan.Zero)
            throw new ArgumentOutOfRangeException(nameof(options), "Expiration must be positive, and LocalCacheExpiration not negative.");
        var isKeptNear = settings.NearCacheBytes > 0 && !Has(HybridCacheEntryFlags.DisableLocalCacheWrite);
        NearMs = isKeptNear ? (long)Math.Min(local.TotalMilliseconds, Expiration.TotalMilliseconds) : 0;

        string[] given = [.. tags?.Distinct() ?? []];
        if (given.Contains(Wildcard))
            throw new ArgumentException($"The tag '{Wildcard}' is reserved for removing all entries.", nameof(tags));
        if (given.Length >= MaxTags)
            throw new ArgumentException($"An entry can have at most {MaxTags - 1} tags.", nameof(tags));
        ServerTags = [.. given.Append(Wildcard).Select(tag => ServerTag(settings.KeyPrefix, tag))];
    }

    public string Key { get; }

    public Argument ServerKey { get; }

    public string[] ServerTags { get; }

    public HybridCacheEntryFlags Flags { get; }

    public TimeSpan Expiration { get; }

    /// <summary>How long the near cache may keep the value; 0 if not at all.</summary>
    public long NearMs { get; }

    public static string ServerTag(string prefix, string tag)
    {
        ArgumentException.ThrowIfNullOrWhiteSpace(tag);
        if (Argument.StrictUtf8.GetByteCount(prefix + tag) > MaxTagBytes)
            throw new ArgumentException($"A tag can have at most {MaxTagBytes} bytes, including KeyPrefix.", nameof(tag));
        return prefix + tag;
    }

    public bool Has(HybridCacheEntryFlags flag) => (Flags & flag) != 0;

    /// <summary>What follows the key in a SET.</summary>
    public Argument[] SetArguments(byte[] payload, TimeSpan lifetime, params Argument[] condition) =>
        [payload, "PX", lifetime, .. condition, "TAGS", ServerTags.Length, .. ServerTags];
}
