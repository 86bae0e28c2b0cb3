using Microsoft.Extensions.Caching.Distributed;
using Microsoft.Extensions.Caching.Hybrid;
using Microsoft.Extensions.DependencyInjection.Extensions;
using Microsoft.Extensions.Options;
using Shoal.Cache;
using Shoal.Cache.Resp;

namespace Microsoft.Extensions.DependencyInjection;

/// <summary>Registers Shoal's caches.</summary>
public static class ShoalCacheServiceExtensions
{
    /// <summary>Makes Shoal the application's <see cref="HybridCache"/> and <see cref="IDistributedCache"/>.</summary>
    /// <param name="services">The application's services.</param>
    /// <param name="nodes">See <see cref="ShoalCacheOptions.Nodes"/>. A <c>ShoalLocal</c> converts to it.</param>
    /// <param name="configure">Changes further settings.</param>
    public static IServiceCollection AddShoalCache(this IServiceCollection services, string nodes, Action<ShoalCacheOptions>? configure = null)
    {
        ArgumentException.ThrowIfNullOrWhiteSpace(nodes);
        // A malformed address should stop the application's start, not its first request.
        _ = new ConnectionString(nodes);
        services.Configure<ShoalCacheOptions>(options =>
        {
            options.Nodes = nodes;
            configure?.Invoke(options);
        });
        services.TryAddSingleton(provider => new ShoalHybridCache(OptionsOf(provider), provider));
        services.TryAddSingleton(provider => new ShoalDistributedCache(OptionsOf(provider), provider));
        services.AddSingleton<HybridCache>(provider => provider.GetRequiredService<ShoalHybridCache>());
        services.AddSingleton<IDistributedCache>(provider => provider.GetRequiredService<ShoalDistributedCache>());
        services.AddSingleton<IBufferDistributedCache>(provider => provider.GetRequiredService<ShoalDistributedCache>());
        return services;
    }

    private static ShoalCacheOptions OptionsOf(IServiceProvider provider) => provider.GetRequiredService<IOptions<ShoalCacheOptions>>().Value;
}
