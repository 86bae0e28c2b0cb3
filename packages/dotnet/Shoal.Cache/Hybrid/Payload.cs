using System.Buffers;

namespace Shoal.Cache.Hybrid;

/// <summary>
/// The format in which the cluster holds a value: 0xFF, which begins no text; a kind; eight random bytes; the serializer's output.
/// The random bytes tell each write from all others, also from those of an equal value.
/// </summary>
internal static class Payload
{
    public const int HeaderBytes = 10;

    private const byte Magic = 0xFF;
    private const byte Value = (byte)'V';
    private const byte Null = (byte)'N';
    private const byte Loading = (byte)'L';

    public static byte[] NewPlaceholder() => NewHeader(Loading);

    public static bool HasValue(byte[] payload) => payload is [Magic, Value or Null, ..] and { Length: >= HeaderBytes };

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
        Random.Shared.NextBytes(header.AsSpan(2));
        return header;
    }
}
