using System.Buffers;
using System.Collections.Concurrent;
using System.ComponentModel;
using System.Reflection;
using System.Runtime.CompilerServices;
using System.Text;
using System.Text.Json;
using Microsoft.Extensions.Caching.Hybrid;
using Microsoft.Extensions.DependencyInjection;

namespace Shoal.Cache.Hybrid;

/// <summary>How a type is serialized, and whether callers may share an instance of it.</summary>
internal sealed record Codec<T>(IHybridCacheSerializer<T> Serializer, bool IsImmutable);

/// <summary>Chooses the codec of each type.</summary>
internal sealed class Codecs(IServiceProvider? services, JsonSerializerOptions json)
{
    private readonly JsonSerializerOptions _plain = Subclasses.RefusedBy(json);
    private readonly JsonSerializerOptions _filling = ReadOnlyMembers.FilledBy(json);
    private readonly ConcurrentDictionary<Type, object> _known = new();

    public Codec<T> Of<T>() => (Codec<T>)_known.GetOrAdd(typeof(T), _ => new Codec<T>(FindSerializer<T>(), IsImmutable<T>()));

    private IHybridCacheSerializer<T> FindSerializer<T>()
    {
        if (services?.GetService<IHybridCacheSerializer<T>>() is { } registered)
            return registered;
        if (new Raw() is IHybridCacheSerializer<T> raw)
            return raw;
        // The factory that was added last wins, as in Microsoft's implementation.
        foreach (var factory in services?.GetService<IEnumerable<IHybridCacheSerializerFactory>>()?.Reverse() ?? [])
        {
            if (factory.TryCreateSerializer<T>(out var made))
                return made;
        }
        return new Json<T>(_plain, _filling);
    }

    private static bool IsImmutable<T>()
    {
        var type = Nullable.GetUnderlyingType(typeof(T)) ?? typeof(T);
        var isMarked = type.IsSealed && type.GetCustomAttribute<ImmutableObjectAttribute>() is { Immutable: true };
        return isMarked || type == typeof(string) || !RuntimeHelpers.IsReferenceOrContainsReferences<T>();
    }

    private sealed class Raw : IHybridCacheSerializer<string>, IHybridCacheSerializer<byte[]>
    {
        // The usual encoding would replace half a surrogate pair.
        private static readonly UTF8Encoding Strict = new(encoderShouldEmitUTF8Identifier: false, throwOnInvalidBytes: true);

        string IHybridCacheSerializer<string>.Deserialize(ReadOnlySequence<byte> source) => Encoding.UTF8.GetString(source);

        byte[] IHybridCacheSerializer<byte[]>.Deserialize(ReadOnlySequence<byte> source) => source.ToArray();

        public void Serialize(string value, IBufferWriter<byte> target) => Strict.GetBytes(value, target);

        public void Serialize(byte[] value, IBufferWriter<byte> target) => target.Write(value);
    }
}
