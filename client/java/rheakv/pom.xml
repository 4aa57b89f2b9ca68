<!-- RheaKV's client interface on Flotilla. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>flotilla</groupId>
    <artifactId>flotilla-parent</artifactId>
    <version>0.6.0</version>
  </parent>
  <artifactId>flotilla-rheakv</artifactId>
  <name>Flotilla for RheaKV</name>
  <description>RheaKV's client interface on a Flotilla cluster.</description>

  <dependencies>
    <dependency>
      <groupId>flotilla</groupId>
      <artifactId>flotilla-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>com.alipay.sofa</groupId>
      <artifactId>jraft-rheakv-core</artifactId>
      <version>${rheakv.version}</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-javadoc-plugin</artifactId>
      </plugin>
    </plugins>
  </build>
</project>
