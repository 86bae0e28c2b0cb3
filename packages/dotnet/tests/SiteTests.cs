using Microsoft.AspNetCore.Builder;
using Microsoft.AspNetCore.DataProtection;
using Microsoft.AspNetCore.Http;
using Microsoft.Extensions.Logging;

namespace Shoal.Cache.Tests;

/// <summary>An ASP.NET Core site in two processes, each of which is told of one node.</summary>
internal static class SiteTests
{
    public static async Task KeepsPagesAndSessionsThroughANodesDeath()
    {
        using var f = new Fixture(3);
        using var keys = new TempFolder();
        using Child a = new(["site", f.Url(0), keys.Path]), b = new(["site", f.Url(1), keys.Path]);
        var users = Enumerable.Range(0, 20).Select(_ => f.Own(new HttpClient(new HttpClientHandler { UseProxy = false }))).ToArray();
        var visits = 0;
        Task<string[]> Pages(Child site) => Task.WhenAll(users.Select((user, i) => user.GetStringAsync($"{site.Line}/page/{i}")));
        async Task Browse(string[] pages)
        {
            foreach (var site in new[] { a, b, a, b })
            {
                visits++;
                foreach (var count in await Task.WhenAll(users.Select(user => user.GetStringAsync($"{site.Line}/visit"))))
                    Equal($"{visits}", count);
                That((await Pages(site)).SequenceEqual(pages), "no page is rendered again");
            }
        }
        async Task<string[]> Remove(Child remover, Child observer, string[] old)
        {
            (await users[0].DeleteAsync($"{remover.Line}/pages")).EnsureSuccessStatusCode();
            await Eventually(async () => !(await Pages(observer)).Intersect(old).Any());
            var fresh = await Pages(observer);
            await Browse(fresh);
            return fresh;
        }

        var pages = await Pages(a);
        await Browse(pages);
        pages = await Remove(a, b, pages);
        await Task.WhenAll(Browse(pages), Task.Run(() => f.Server.KillNode(0)));
        await Browse(pages);
        pages = await Remove(b, a, pages);
        await Remove(a, b, pages);
    }

    internal static class Site
    {
        public static async Task<string> Start(string nodes, string keyFolder)
        {
            var builder = WebApplication.CreateSlimBuilder();
            builder.Logging.SetMinimumLevel(LogLevel.Error).AddConsole(console => console.LogToStandardErrorThreshold = LogLevel.Trace);
            builder.Services.AddDataProtection().PersistKeysToFileSystem(new(keyFolder));
            builder.Services.AddShoalCache(nodes).AddSession();
            var app = builder.Build();
            app.UseSession();
            app.MapGet("/page/{id}", (int id, HybridCache cache) => cache.Load($"page:{id}", $"<p>{Guid.NewGuid()}</p>", tags: ["pages"]));
            app.MapDelete("/pages", (HybridCache cache) => cache.RemoveByTagAsync("pages"));
            app.MapGet("/visit", async (HttpContext context, CancellationToken token) =>
            {
                var visits = (context.Session.GetInt32("visits") ?? 0) + 1;
                context.Session.SetInt32("visits", visits);
                await context.Session.CommitAsync(token);
                return visits;
            });
            app.Urls.Add("http://127.0.0.1:0");
            await app.StartAsync();
            return app.Urls.Single();
        }
    }
}
