using System.Buffers;
using Microsoft.Extensions.Caching.Distributed;
using Shoal.Cache.Resp;

namespace Shoal.Cache;

/// <summary>
/// An <see cref="IDistributedCache"/> on Shoal. Each read asks the cluster, as a user's next request may reach another process
/// before an invalidation does. Its keys are therefore not tracked, and renewing them invalidates nothing.
/// </summary>
public sealed class ShoalDistributedCache : IBufferDistributedCache, IDisposable
{
    // A value begins with the line "shoal <sliding ms> <deadline in Unix ms>", where 0 means none.
    private const int MaxHeaderBytes = 48;

    // Returns null unless the entry is alive. GET cannot tell: the rules "sliding" and "stale" of a named cache keep expired values.
    // A renewal is written to replicas and the log, so one that adds less than 1 % is skipped.
    private static readonly Argument Renew = $"""
        local sliding, deadline = redis.call('GETRANGE', KEYS[1], 0, {MaxHeaderBytes}):match('^shoal (%d+) (%d+)\n')
        if not sliding then return end
        local ttl = tonumber(sliding)
        if deadline ~= '0' then
            local now = redis.call('TIME')
            local left = deadline - now[1] * 1000 - math.floor(now[2] / 1000)
            if left <= 0 then return end
            ttl = math.min(ttl, left)
        end
        if ttl > 0 and ttl - redis.call('PTTL', KEYS[1]) > sliding / 100 then
            redis.call('PEXPIRE', KEYS[1], string.format('%.0f', ttl))
        end
        return 1
        """;

    private static readonly FencedWrite SetWithoutDeadline = new("redis.call('SET', KEYS[1], unpack(ARGV))");

    // ARGV has the value, and the sliding, absolute and first lifetimes. The server sets the deadline, as the clocks of clients may differ.
    private static readonly FencedWrite SetWithDeadline = new("""
        local now = redis.call('TIME')
        local deadline = now[1] * 1000 + math.floor(now[2] / 1000) + ARGV[3]
        redis.call('SET', KEYS[1], string.format('shoal %s %.0f\n', ARGV[2], deadline) .. ARGV[1], 'PX', ARGV[4])
        """);

    private readonly Client _client;
    private readonly string _prefix;

    /// <summary>Begins to connect in the background. <paramref name="services"/> may provide logging.</summary>
    public ShoalDistributedCache(ShoalCacheOptions options, IServiceProvider? services = null)
    {
        ArgumentNullException.ThrowIfNull(options);
        _client = new(options.ValidatedCopy(), tracker: null, Log.Of(services));
        _prefix = options.KeyPrefix;
    }

    /// <inheritdoc/>
    public byte[]? Get(string key) => ValueOf(_client.Send(GetCommands(key)))?.ToArray();

    /// <inheritdoc/>
    public async Task<byte[]?> GetAsync(string key, CancellationToken token = default) =>
        ValueOf(await _client.SendAsync(GetCommands(key), token).ConfigureAwait(false))?.ToArray();

    /// <inheritdoc/>
    public bool TryGet(string key, IBufferWriter<byte> destination) => CopyValue(_client.Send(GetCommands(key)), destination);

    /// <inheritdoc/>
    public async ValueTask<bool> TryGetAsync(string key, IBufferWriter<byte> destination, CancellationToken token = default) =>
        CopyValue(await _client.SendAsync(GetCommands(key), token).ConfigureAwait(false), destination);

    /// <inheritdoc/>
    public void Set(string key, byte[] value, DistributedCacheEntryOptions options) => Set(key, Sequence(value), options);

    /// <inheritdoc/>
    public Task SetAsync(string key, byte[] value, DistributedCacheEntryOptions options, CancellationToken token = default) =>
        RunAsync(SetCommand(key, Sequence(value), options), token);

    /// <inheritdoc/>
    public void Set(string key, ReadOnlySequence<byte> value, DistributedCacheEntryOptions options) => Run(SetCommand(key, value, options));

    /// <inheritdoc/>
    public ValueTask SetAsync(string key, ReadOnlySequence<byte> value, DistributedCacheEntryOptions options, CancellationToken token = default) =>
        new(RunAsync(SetCommand(key, value, options), token));

    /// <inheritdoc/>
    public void Refresh(string key) => Run(RenewCommand(key));

    /// <inheritdoc/>
    public Task RefreshAsync(string key, CancellationToken token = default) => RunAsync(RenewCommand(key), token);

    /// <inheritdoc/>
    public void Remove(string key) => Run(["UNLINK", ServerKey(key)]);

    /// <inheritdoc/>
    public Task RemoveAsync(string key, CancellationToken token = default) => RunAsync(["UNLINK", ServerKey(key)], token);

    /// <summary>Closes the connection.</summary>
    public void Dispose() => _client.Dispose();

    private void Run(Argument[] command) => Check(_client.Send([command])[0]);

    private async Task RunAsync(Argument[] command, CancellationToken token) =>
        Check((await _client.SendAsync([command], token).ConfigureAwait(false))[0]);

    private Argument ServerKey(string key) => _prefix + (key ?? throw new ArgumentNullException(nameof(key)));

    private Argument[] RenewCommand(string key) => ["EVAL", Renew, 1, ServerKey(key)];

    private Argument[][] GetCommands(string key) => [RenewCommand(key), ["GET", ServerKey(key)]];

    private Argument[] SetCommand(string key, ReadOnlySequence<byte> value, DistributedCacheEntryOptions options)
    {
        ArgumentNullException.ThrowIfNull(options);
        var absolute = options.AbsoluteExpirationRelativeToNow ?? (options.AbsoluteExpiration - DateTimeOffset.UtcNow);
        if (absolute <= TimeSpan.Zero)
            throw new ArgumentOutOfRangeException(nameof(options), "AbsoluteExpiration must be in the future.");
        return (options.SlidingExpiration, absolute) switch
        {
            ({ } sliding, { } limit) when sliding < limit => SetWithDeadline.Command(ServerKey(key), value.ToArray(), sliding, limit, sliding),
            (_, { } limit) => SetWithDeadline.Command(ServerKey(key), value.ToArray(), 0, limit, limit),
            ({ } sliding, null) => SetWithoutDeadline.Command(ServerKey(key), WithHeader(sliding, value), "PX", sliding),
            (null, null) => SetWithoutDeadline.Command(ServerKey(key), WithHeader(0, value)),
        };
    }

    private static ReadOnlySequence<byte> Sequence(byte[] value) => new(value ?? throw new ArgumentNullException(nameof(value)));

    private static byte[] WithHeader(Argument slidingMs, ReadOnlySequence<byte> value)
    {
        byte[] header = [.. "shoal "u8, .. slidingMs.Bytes, .. " 0\n"u8];
        var bytes = new byte[header.Length + value.Length];
        header.CopyTo(bytes, 0);
        value.CopyTo(bytes.AsSpan(header.Length));
        return bytes;
    }

    /// <summary>A key of another type, such as a hash that Microsoft's RedisCache has left, counts as missing.</summary>
    private static void Check(Reply reply)
    {
        if (reply.ErrorCode != "WRONGTYPE")
            reply.ThrowIfError();
    }

    private static ReadOnlyMemory<byte>? ValueOf(Reply[] replies)
    {
        var (renewal, value) = (replies[0], replies[1]);
        // A node that cannot write at present still serves reads.
        if (renewal.ErrorCode is not ("OOM" or "MISCONF" or "NOREPLICAS" or "READONLY"))
            Check(renewal);
        if (renewal.ErrorCode is null && renewal.IsNull)
            return null;
        if (value.ErrorCode == "WRONGTYPE" || value.Bytes is not { } bytes || !bytes.StartsWith("shoal "u8))
            return null;
        var end = bytes.IndexOf((byte)'\n');
        if (end is < 0 or > MaxHeaderBytes)
            return null;
        return bytes.AsMemory(end + 1);
    }

    private static bool CopyValue(Reply[] replies, IBufferWriter<byte> destination)
    {
        ArgumentNullException.ThrowIfNull(destination);
        if (ValueOf(replies) is not { } value)
            return false;
        destination.Write(value.Span);
        return true;
    }
}
