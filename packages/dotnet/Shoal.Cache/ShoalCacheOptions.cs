using System.Net.Security;
using System.Runtime.CompilerServices;
using System.Text.Json;
using System.Text.Json.Serialization;
using Microsoft.Extensions.Caching.Hybrid;

namespace Shoal.Cache;

/// <summary>The settings of <see cref="ShoalHybridCache"/> and <see cref="ShoalDistributedCache"/>.</summary>
public sealed class ShoalCacheOptions
{
    /// <summary>Nodes separated by commas, each <c>host:port</c> or <c>redis[s]://user:password@host:port/database</c>.</summary>
    public string Nodes { get; set; } = "";

    /// <summary>The ACL user, instead of the one in <see cref="Nodes"/>.</summary>
    public string? User { get; set; }

    /// <summary>The password, instead of the one in <see cref="Nodes"/>.</summary>
    public string? Password { get; set; }

    /// <summary>Turns TLS on, and adjusts it for each connection: a private authority, a client certificate, another name.</summary>
    public Action<SslClientAuthenticationOptions>? Tls { get; set; }

    /// <summary>Stands before every key and tag, to keep applications apart.</summary>
    public string KeyPrefix { get; set; } = "";

    /// <summary>Applies where a call leaves an option null. Entries last five minutes unless either says otherwise.</summary>
    public HybridCacheEntryOptions? DefaultEntryOptions { get; set; }

    /// <summary>The approximate memory of the near cache. 0 turns it off.</summary>
    public long NearCacheBytes { get; set; } = 64 << 20;

    /// <summary>How long the near cache keeps a loader's result while no node serves. Zero keeps nothing.</summary>
    public TimeSpan OutageExpiration { get; set; } = TimeSpan.FromSeconds(5);

    /// <summary>The hybrid cache logs a larger value, and does not store it.</summary>
    public long MaximumPayloadBytes { get; set; } = 1 << 20;

    /// <summary>The hybrid cache logs a longer key, and does not store it.</summary>
    public int MaximumKeyLength { get; set; } = 1024;

    /// <summary>The settings for types without a serializer of their own. Fields are included, or tuples would come back empty.</summary>
    public JsonSerializerOptions Json { get; set; } = new() { IncludeFields = true, NumberHandling = JsonNumberHandling.AllowNamedFloatingPointLiterals };

    /// <summary>How long a node may be silent before the near cache is emptied and another node is tried.</summary>
    public TimeSpan NodeTimeout { get; set; } = TimeSpan.FromSeconds(3);

    /// <summary>How long a request may take, including its retries at other nodes.</summary>
    public TimeSpan RequestTimeout { get; set; } = TimeSpan.FromSeconds(10);

    /// <summary>How long the lock of a load outlasts its process. Leave time for a change of node.</summary>
    public TimeSpan LockTimeout { get; set; } = TimeSpan.FromSeconds(10);

    /// <summary>How long to wait for another process's loader, which may hang, before running one's own. A loader's lock is renewed for as long.</summary>
    public TimeSpan MaximumLoadWait { get; set; } = TimeSpan.FromMinutes(5);

    internal ShoalCacheOptions ValidatedCopy()
    {
        ArgumentException.ThrowIfNullOrWhiteSpace(Nodes);
        ArgumentNullException.ThrowIfNull(KeyPrefix);
        ArgumentNullException.ThrowIfNull(Json);
        ArgumentOutOfRangeException.ThrowIfNegative(NearCacheBytes);
        ArgumentOutOfRangeException.ThrowIfLessThan(OutageExpiration, TimeSpan.Zero);
        ArgumentOutOfRangeException.ThrowIfNegativeOrZero(MaximumPayloadBytes);
        ArgumentOutOfRangeException.ThrowIfNegativeOrZero(MaximumKeyLength);
        CheckTimeout(NodeTimeout);
        CheckTimeout(RequestTimeout);
        CheckTimeout(LockTimeout);
        CheckTimeout(MaximumLoadWait);
        return (ShoalCacheOptions)MemberwiseClone();
    }

    private static void CheckTimeout(TimeSpan time, [CallerArgumentExpression(nameof(time))] string name = "")
    {
        ArgumentOutOfRangeException.ThrowIfLessThan(time, TimeSpan.FromMilliseconds(100), name);
        ArgumentOutOfRangeException.ThrowIfGreaterThan(time, TimeSpan.FromDays(1), name);
    }
}
