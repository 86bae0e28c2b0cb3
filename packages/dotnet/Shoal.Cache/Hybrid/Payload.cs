using System.Buffers;
using System.Buffers.Binary;

namespace Shoal.Cache.Hybrid;

/// <summary>
/// The format in which the cluster holds a value: 0xFF, which begins no text; a kind; eight random bytes; a deadline; the serializer's output.
/// The random bytes tell each write from all others, also from those of an equal value.
/// The deadline is in Unix milliseconds. A key can outlast it through a lock, or the rules "sliding" and "stale" of a named cache.
/// </summary>
internal static class Payload
{
    public const int HeaderBytes = DeadlineAt + sizeof(double);

    /// <summary>Lua that fills in the deadline of <see cref="EntrySpec.SetArguments"/> in ARGV, as the clocks of clients may differ.</summary>
    public static readonly string StampDeadline = $"""
        local now = redis.call('TIME')
        local deadline = now[1] * 1000 + math.floor(now[2] / 1000) + ARGV[3]
        ARGV[1] = ARGV[1]:sub(1, {DeadlineAt}) .. struct.pack('<d', deadline) .. ARGV[1]:sub({HeaderBytes + 1})
        """;

    private const int DeadlineAt = 10;
    private const byte Magic = 0xFF;
    private const byte Value = (byte)'V';
    private const byte Null = (byte)'N';
    private const byte Loading = (byte)'L';

    public static byte[] NewPlaceholder() => NewHeader(Loading);

    public static bool HasValue(byte[] payload) => payload is [Magic, Value or Null, ..] and { Length: >= HeaderBytes };

    public static bool IsSameWrite(byte[] sent, byte[] stored) => stored.StartsWith(sent.AsSpan(0, DeadlineAt));

    /// <summary>The time until the deadline; 0 if there is no value.</summary>
    public static long RemainingMs(byte[] stored, long nowMs) =>
        HasValue(stored) ? (long)BinaryPrimitives.ReadDoubleLittleEndian(stored.AsSpan(DeadlineAt)) - nowMs : 0;

    public static byte[] Encode<T>(T value, Codec<T> codec)
    {
        if (value is null)
            return NewHeader(Null);
        var output = new ArrayBufferWriter<byte>();
        output.Write(NewHeader(Value));
        codec.Serializer.Serialize(value, output);
        return output.WrittenSpan.ToArray();
    }

    public static T Decode<T>(byte[] payload, Codec<T> codec)
    {
        if (payload[1] == Value)
            return codec.Serializer.Deserialize(new(payload.AsMemory(HeaderBytes)));
        return default(T) is null ? default! : throw new InvalidDataException("The value is null.");
    }

    private static byte[] NewHeader(byte kind)
    {
        var header = new byte[HeaderBytes];
        header[0] = Magic;
        header[1] = kind;
        Random.Shared.NextBytes(header.AsSpan(2..DeadlineAt));
        return header;
    }
}
