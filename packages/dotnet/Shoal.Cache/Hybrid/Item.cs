namespace Shoal.Cache.Hybrid;

/// <summary>A value that any number of callers can read: one instance if its type is immutable, or else a copy for each.</summary>
internal sealed class Item<T>
{
    private readonly Codec<T> _codec;
    private readonly byte[]? _payload;
    private T _instance;
    private bool _isTaken;

    /// <summary>Deserializes at once, so that an unreadable value is never cached.</summary>
    public Item(byte[] payload, Codec<T> codec) : this(payload, codec, Payload.Decode(payload, codec))
    {
    }

    private Item(byte[] payload, Codec<T> codec, T instance)
    {
        _codec = codec;
        _instance = instance;
        _payload = codec.IsImmutable ? null : payload;
        // An object's size is unknown. A string takes up to twice its UTF-8.
        Bytes = codec.IsImmutable ? 2L * payload.Length : payload.Length;
    }

    public long Bytes { get; }

    /// <summary>The item of a value that this process has serialized. An immutable one stays the instance that it was given.</summary>
    public static Item<T> Of(T value, byte[] payload, Codec<T> codec) => codec.IsImmutable ? new(payload, codec, value) : new(payload, codec);

    public T Read()
    {
        if (_payload is null)
            return _instance;
        if (_isTaken || Interlocked.Exchange(ref _isTaken, true))
            return Payload.Decode(_payload, _codec);
        // The first reader gets the constructor's copy.
        var first = _instance;
        _instance = default!;
        return first;
    }
}
