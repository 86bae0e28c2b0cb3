using System.Buffers;
using System.Reflection;
using System.Text.Json;
using System.Text.Json.Serialization.Metadata;
using Microsoft.Extensions.Caching.Hybrid;
using Microsoft.Extensions.Logging;

namespace Shoal.Cache.Hybrid;

/// <summary>Serializes a type that has no serializer of its own, and warns if its values do not come back whole.</summary>
internal sealed class Json<T>(JsonSerializerOptions plain, JsonSerializerOptions filling, ILogger logger) : IHybridCacheSerializer<T>
{
    // A check costs as much as the write, and a type that loses something usually does so at once.
    private const int CheckedValues = 16;

    private int _checked;
    private int _warnings;

    public T Deserialize(ReadOnlySequence<byte> source)
    {
        var text = source.IsSingleSegment ? source.FirstSpan : source.ToArray();
        try
        {
            return JsonSerializer.Deserialize<T>(text, filling)!;
        }
        catch (Exception error) when (error is NotSupportedException or InvalidOperationException)
        {
            // A read-only member may have a type that cannot be created.
            var value = JsonSerializer.Deserialize<T>(text, plain)!;
            Warn();
            return value;
        }
    }

    public void Serialize(T value, IBufferWriter<byte> target)
    {
        var text = JsonSerializer.SerializeToUtf8Bytes(value, plain);
        if (_checked < CheckedValues)
        {
            if (!JsonSerializer.SerializeToUtf8Bytes(Deserialize(new(text)), plain).SequenceEqual(text))
                Warn();
            // A type that cannot be read at all goes on failing here.
            Interlocked.Increment(ref _checked);
        }
        target.Write(text);
    }

    private void Warn()
    {
        if (Interlocked.Exchange(ref _warnings, 1) == 0)
            logger.ChangedByJson(typeof(T));
    }
}

/// <summary>System.Text.Json writes members that have no public setter, but silently skips them when it reads.</summary>
internal static class ReadOnlyMembers
{
    private const BindingFlags Hidden = BindingFlags.Instance | BindingFlags.NonPublic;

    /// <summary>Like <paramref name="options"/>, but reads such members too.</summary>
    public static JsonSerializerOptions FilledBy(JsonSerializerOptions options)
    {
        var resolver = options.TypeInfoResolver ?? new DefaultJsonTypeInfoResolver();
        return new(options) { TypeInfoResolver = resolver.WithAddedModifier(type => AddSetters(type, resolver)) };
    }

    private static void AddSetters(JsonTypeInfo type, IJsonTypeInfoResolver resolver)
    {
        foreach (var member in type.Properties)
        {
            // A member that is ignored has no getter either.
            if (member is not { Get: { } get, Set: null, AssociatedParameter: null } || !CanBeRead(member, resolver))
                continue;
            if (SetterOf(member.AttributeProvider) is not { } set)
                continue;
            var isAlwaysSet = member.PropertyType.IsValueType || member.CustomConverter is not null;
            string JsonOf(object? value) => JsonSerializer.Serialize(value, member.PropertyType, type.Options);
            member.Set = (owner, value) =>
            {
                // What the constructor has made may have more than JSON tells, such as the comparer of a set.
                if (isAlwaysSet || get(owner) is not { } present || JsonOf(present) != JsonOf(value))
                    set(owner, value);
            };
        }
    }

    private static bool CanBeRead(JsonPropertyInfo member, IJsonTypeInfoResolver resolver) =>
        !member.PropertyType.IsAbstract || member.CustomConverter is not null ||
        resolver.GetTypeInfo(member.PropertyType, member.Options) is not { Kind: JsonTypeInfoKind.Object, CreateObject: null, PolymorphismOptions: null };

    private static Action<object, object?>? SetterOf(ICustomAttributeProvider? member) => member switch
    {
        FieldInfo field => field.SetValue,
        PropertyInfo { SetMethod: not null } property => property.SetValue,
        PropertyInfo property when property.DeclaringType?.GetField($"<{property.Name}>k__BackingField", Hidden) is { } field => field.SetValue,
        _ => null,
    };
}
