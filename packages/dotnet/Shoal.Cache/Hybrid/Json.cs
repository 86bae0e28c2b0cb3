using System.Buffers;
using System.Reflection;
using System.Text.Json;
using System.Text.Json.Serialization.Metadata;
using Microsoft.Extensions.Caching.Hybrid;

namespace Shoal.Cache.Hybrid;

/// <summary>Serializes a type that has no serializer of its own, and refuses a value that would not come back whole.</summary>
internal sealed class Json<T>(JsonSerializerOptions plain, JsonSerializerOptions filling) : IHybridCacheSerializer<T>
{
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
            return JsonSerializer.Deserialize<T>(text, plain)!;
        }
    }

    public void Serialize(T value, IBufferWriter<byte> target)
    {
        var text = JsonSerializer.SerializeToUtf8Bytes(value, plain);
        // A value that differs from itself has a member such as its age, which makes the comparison useless.
        if (!IsWrittenAs(Deserialize(new(text)), text) && IsWrittenAs(value, text))
        {
            throw new NotSupportedException(
                $"A {typeof(T)} would be read back from JSON with other values. Give it a [JsonConstructor], or a serializer of its own.");
        }
        target.Write(text);
    }

    /// <summary>Ignores the order of keys, which some dictionaries do not keep.</summary>
    private bool IsWrittenAs(T value, byte[] text)
    {
        var own = JsonSerializer.SerializeToUtf8Bytes(value, plain);
        var options = new JsonDocumentOptions { MaxDepth = plain.MaxDepth };
        return own.SequenceEqual(text) || JsonElement.DeepEquals(JsonElement.Parse(own, options), JsonElement.Parse(text, options));
    }
}

/// <summary>System.Text.Json writes an instance of a subclass as its declared type, and silently drops the rest.</summary>
internal static class Subclasses
{
    /// <summary>Like <paramref name="options"/>, but refuses such an instance.</summary>
    public static JsonSerializerOptions RefusedBy(JsonSerializerOptions options) =>
        new(options) { TypeInfoResolver = (options.TypeInfoResolver ?? new DefaultJsonTypeInfoResolver()).WithAddedModifier(AddCheck) };

    private static void AddCheck(JsonTypeInfo type)
    {
        // An abstract type is never read as itself, so the comparison of the texts decides.
        if (type is not { Kind: JsonTypeInfoKind.Object, Type: { IsSealed: false, IsAbstract: false } })
            return;
        var own = type.OnSerializing;
        type.OnSerializing = value =>
        {
            if (value.GetType() != type.Type)
                throw new NotSupportedException($"A {value.GetType()} would be read back from JSON as a {type.Type}. Add [JsonDerivedType].");
            own?.Invoke(value);
        };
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
